"""Conversion between stored dtypes. Rounds to nearest even, as torch does.

    BF16 ─ bits << 16 ─▶ F32 ─ numpy ─▶ F64, F16, integers        F32 ─ round to nearest even ─▶ BF16

A plain read never converts: it returns the bytes as stored. 8-bit floats cannot be converted.
"""

from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, Any, Final

from ..dtypes import FROM_TORCH
from .errors import UsageError

if TYPE_CHECKING:
    import numpy as np

NUMPY: Final[Mapping[str, str]] = {
    "BOOL": "?", "U8": "u1", "I8": "i1", "I16": "<i2", "U16": "<u2", "F16": "<f2", "BF16": "<u2", "I32": "<i4",
    "U32": "<u4", "F32": "<f4", "I64": "<i8", "U64": "<u8", "F64": "<f8", "C64": "<c8",
}  # fmt: skip
"""The numpy dtype for each stored dtype. BF16 is represented by its bits."""
FLOATS: Final = ("BF16", "F16", "F32", "F64")

_EXACT: Final[Mapping[str, str]] = {
    "BF16": "F32 F64", "F16": "F32 F64", "F32": "F64", "I8": "I16 I32 I64 F16 F32 F64", "I16": "I32 I64 F32 F64",
    "I32": "I64 F64", "U8": "I16 U16 I32 U32 I64 U64 F16 F32 F64", "U16": "I32 U32 I64 U64 F32 F64",
    "U32": "I64 U64 F64", "BOOL": "U8 I8 I16 U16 I32 U32 I64 U64 F16 BF16 F32 F64",
}  # fmt: skip

_BF16_MAX: Final = float.fromhex("0x1.fep127")


def float_dtype(asked: str) -> str:
    """Parse the name of a dtype that weights can be converted to, in any common spelling: bf16, bfloat16, BF16."""
    found = {"bf16": "BF16", "fp16": "F16", "fp32": "F32", **FROM_TORCH}.get(asked.lower(), asked.upper())
    if found not in FLOATS:
        raise UsageError("unknown dtype for weights", dtype=asked, known=" ".join(FLOATS))
    return found


def lossless(source: str, target: str) -> bool:
    """Whether every value of `source` exists in `target`."""
    return source == target or target in _EXACT.get(source, "").split()


def common(dtypes: Collection[str]) -> str:
    """Return a dtype that represents every value of `dtypes`, or "". Only real floats can be widened."""
    if len(set(dtypes)) == 1:
        return next(iter(dtypes))
    real = all(dtype in FLOATS for dtype in dtypes)
    return next((wide for wide in ("F32", "F64") if real and all(lossless(dtype, wide) for dtype in dtypes)), "")


def convert(data: Any, source: str, target: str) -> np.ndarray[Any, Any]:
    """Convert the numbers in a byte buffer to an array of the target dtype. BF16 is returned as its bits."""
    import numpy as np

    for dtype in (source, target):
        if dtype not in NUMPY:
            raise UsageError("cannot convert from or to this dtype", dtype=dtype)
    values = np.frombuffer(data, NUMPY[source])
    if source == target:
        return values
    if source == "BF16":
        values = (values.astype("<u4") << 16).view("<f4")
    with np.errstate(over="ignore"):
        return _to_bf16(values) if target == "BF16" else values.astype(NUMPY[target])


def settle_overflows(original: Callable[[], Any], source: str, result: Any, target: str) -> float:
    """Return the largest finite magnitude that became infinite in `result`, or 0.0.

    Masks use their dtype's extreme values, so these are replaced in `result` by the target's extremes and do not count.
    `original` reads the source's bytes.
    """
    import numpy as np

    if source not in FLOATS or target not in FLOATS or lossless(source, target):
        return 0.0
    converted = np.frombuffer(result, NUMPY[target])
    infinite = (converted & 0x7FFF) == 0x7F80 if target == "BF16" else np.isinf(converted)
    if not infinite.any():
        return 0.0
    before = np.abs(convert(original(), source, "F64"))
    extreme = infinite & (before == (_BF16_MAX if source == "BF16" else np.finfo(NUMPY[source]).max))
    converted.view(f"<u{converted.itemsize}")[extreme] -= 1  # the bits of the largest finite value precede infinity's
    before = before[infinite & ~extreme]
    return float(before[np.isfinite(before)].max(initial=0.0))


def _to_bf16(values: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
    """Round to BF16. float64 is first rounded to odd in float32, which avoids the error of double rounding."""
    import numpy as np

    single = values.astype("<f4")
    bits = single.view("<u4")
    if values.dtype == np.dtype("<f8") or values.dtype.kind in "iu":
        wide = values.astype("<f8")
        inexact = (single.astype("<f8") != wide) & np.isfinite(single)
        over = np.abs(single.astype("<f8")) > np.abs(wide)
        bits = np.where(inexact, (bits - (over & True)) | 1, bits).astype("<u4")
    rounded = ((bits + 0x7FFF + ((bits >> 16) & 1)) >> 16).astype("<u2")
    return np.where(np.isnan(single), ((bits >> 16) | 0x40).astype("<u2"), rounded)
