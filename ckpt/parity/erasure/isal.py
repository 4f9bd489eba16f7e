"""Intel's ISA-L through ctypes. The library is located, self-tested, and then called directly on the shards' memory.

    library_names() ──▶ load(name) ──▶ known_answers(engine) ──▶ IsalEngine | EngineRefused

The pyeclib wheel bundles the library for x86-64 and aarch64. Its Python API would copy every byte several times and
hold the GIL, so only the library is used. Invariants:

- No byte is copied, and the GIL is released while the library runs (ctypes.CDLL).
- ISA-L's tables depend on the CPU, so they never leave the process. Only the matrix is exchanged.
- An engine that computes a wrong byte or writes outside a target in the self-test is not used.
"""

from __future__ import annotations

import ctypes
import functools
import importlib.metadata
from collections.abc import Callable, Sequence
from typing import Final

import numpy as np

from .fallback import Bytes, ErasureEngine
from .field import combined, multiples, product

_CALL_BYTES: Final = 1 << 30
"""The library takes a C int length. Shorter calls were no faster: it reads each source once for up to six targets."""
_TABLES_KEPT: Final = 256
_TABLE_BYTES: Final = 32
"""Table size per coefficient, on any CPU."""


class EngineRefused(Exception):
    """The library is unusable, for the reason in the message. Never raised outside this package."""


def library_names() -> list[str]:
    """Return the candidates for ISA-L: the copy in the pyeclib wheel, which has a private name, then the system's."""
    try:
        files = importlib.metadata.files("pyeclib") or []
    except importlib.metadata.PackageNotFoundError:
        files = []
    bundled = sorted(str(file.locate()) for file in files if file.match("pyeclib.libs/libisal-pyeclib*.so*"))
    return [*bundled, "libisal.so.2"]


class IsalEngine:
    """An engine that calls one library. Raises OSError if it is missing, and AttributeError if it is not ISA-L."""

    name: Final = "isa-l"

    def __init__(self, library: str, *, call_bytes: int = _CALL_BYTES) -> None:
        functions = ctypes.CDLL(library)
        self._init_tables = functions.ec_init_tables
        self._init_tables.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_char_p, ctypes.c_void_p]
        self._init_tables.restype = None
        self._encode = functions.ec_encode_data
        self._encode.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_int, *[ctypes.c_void_p] * 3]
        self._encode.restype = None
        self._call_bytes = call_bytes
        self._tables = functools.lru_cache(_TABLES_KEPT)(self._make_tables)

    def apply(self, matrix: bytes, rows: int, cols: int, sources: Sequence[Bytes], targets: Sequence[Bytes]) -> None:
        nbytes = targets[0].nbytes
        # The library validates nothing, so a wrong count would corrupt memory.
        assert len(matrix) == rows * cols and len(sources) == cols and len(targets) == rows
        assert all(shard.nbytes == nbytes and shard.flags.c_contiguous for shard in (*sources, *targets))
        tables = self._tables(matrix, rows, cols)
        read = [shard.ctypes.data for shard in sources]
        written = [shard.ctypes.data for shard in targets]
        for start in range(0, nbytes, self._call_bytes):
            self._encode(
                min(self._call_bytes, nbytes - start),
                cols,
                rows,
                tables,
                (ctypes.c_void_p * cols)(*[address + start for address in read]),
                (ctypes.c_void_p * rows)(*[address + start for address in written]),
            )

    def _make_tables(self, matrix: bytes, rows: int, cols: int) -> ctypes.Array[ctypes.c_char]:
        tables = ctypes.create_string_buffer(_TABLE_BYTES * rows * cols)
        self._init_tables(cols, rows, matrix, tables)
        return tables


def load(library: str, make: Callable[[str], ErasureEngine] = IsalEngine) -> ErasureEngine:
    """Load a library and self-test it. Raises EngineRefused with the reason if it is unusable."""
    try:
        engine = make(library)
    except OSError as error:
        raise EngineRefused(str(error)) from None
    except AttributeError as error:
        raise EngineRefused(f"{library}: {error}") from None
    wrong = known_answers(engine)
    if wrong is not None:
        raise EngineRefused(f"{library}: {wrong}")
    return engine


def known_answers(engine: ErasureEngine) -> str | None:
    """Self-test an engine. Returns a description of the first error, or None.

    The test also makes the first call of every function that is used later. It has three parts, because a library's
    kernels differ by number of rows and by length, and their tails by alignment.
    """
    return _every_product(engine) or _every_kernel(engine) or _published_products(engine)


def _every_product(engine: ErasureEngine) -> str | None:
    values = np.arange(256, dtype=np.uint8)
    targets = list(np.zeros((256, 256), np.uint8))
    engine.apply(bytes(range(256)), 256, 1, [values], targets)
    for factor, target in enumerate(targets):
        if target.tobytes() != multiples(factor):
            return f"wrong products with {factor}"
    return None


def _every_kernel(engine: ErasureEngine) -> str | None:
    """Test 1 to 7 rows of 5 columns at odd addresses and lengths near vector widths, with guards around targets."""
    cols, guard = 5, 64
    pattern = np.arange(1 << 11, dtype=np.uint32)
    stored = [(pattern * (2 * col + 3) + (pattern >> 5) * 29).astype(np.uint8) for col in range(cols)]
    for rows in range(1, 8):
        matrix = bytes((37 * at + 11 * rows + 1) % 256 for at in range(rows * cols))
        for nbytes in (1, 15, 33, 64, 127, 1021):
            sources = [whole[1 + col : 1 + col + nbytes] for col, whole in enumerate(stored)]
            wholes = [np.full(nbytes + 2 * guard + 1, 0xA5, np.uint8) for _ in range(rows)]
            engine.apply(matrix, rows, cols, sources, [whole[guard + 1 : guard + 1 + nbytes] for whole in wholes])
            for row, whole in enumerate(wholes):
                factors = matrix[row * cols : (row + 1) * cols]
                right = combined(factors, [source.tobytes() for source in sources])
                if whole.tobytes() != b"\xa5" * (guard + 1) + right + b"\xa5" * guard:
                    return f"wrong bytes in or beside row {row} of {rows}, length {nbytes}"
    return None


def _published_products(engine: ErasureEngine) -> str | None:
    """Test published products, independently of field.py. 0x80 * 2 distinguishes this polynomial from that of AES."""
    target = np.zeros(4, np.uint8)
    engine.apply(b"\x02", 1, 1, [np.array([0x01, 0x80, 0x8E, 0xFF], np.uint8)], [target])
    if target.tobytes() != b"\x02\x1d\x01\xe3" or product(0x02, 0x80) != 0x1D:
        return "the field polynomial is not x^8 + x^4 + x^3 + x^2 + 1"
    return None
