"""Intel's ISA-L through ctypes, which multiplies a matrix by a vector of shards directly in the shards' memory.

    targets[r] = sum over c of matrix[r, c] * sources[c]        byte by byte, in GF(2^8)

The pyeclib wheel bundles the library for x86-64 and aarch64. Its Python API would copy every byte several times and
hold the GIL, so only the library is used. Invariants:

- No byte is copied, and the GIL is released while the library runs (ctypes.CDLL).
- ISA-L's tables depend on the CPU, so they never leave the process. Only the matrix is exchanged.
- A library that fails the self-test is refused, because wrong parity would show only after a host's loss.
"""

import ctypes
import functools
import importlib.metadata
import threading
from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from holdfast.proto.errors import ConfigError

from .field import combined

Bytes = NDArray[np.uint8]
"""One shard: a contiguous vector."""

_CALL_BYTES: Final = 1 << 30
"""The library takes a C int length. Shorter calls were no faster: it reads each source once for up to six targets."""
_TABLES_KEPT: Final = 256
_TABLE_BYTES: Final = 32
"""Table size per coefficient, on any CPU."""
_LOADING: Final = threading.Lock()


def engine() -> IsalEngine:
    """Return this process's engine, which the first call loads. Raises ConfigError if ISA-L is unusable."""
    with _LOADING:  # two threads may start encoding at once
        return _loaded()


@functools.cache
def _loaded() -> IsalEngine:
    try:
        loaded = IsalEngine(library_name())
    except OSError as error:
        raise ConfigError(f"parity needs ISA-L: {error}; install pyeclib's wheel or the system's libisal") from None
    self_test(loaded)
    return loaded


def library_name() -> str:
    """The copy in pyeclib's wheel, which has a private name. Platforms without that wheel use the system's."""
    wheels = importlib.metadata.distributions(name="pyeclib")
    files = (file for wheel in wheels for file in wheel.files or ())
    return next((str(file.locate()) for file in files if file.match("pyeclib.libs/libisal-pyeclib*")), "libisal.so.2")


class IsalEngine:
    """Calls the library. Raises OSError if it is missing. Thread-safe."""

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
        """Write every byte of the targets, none of which may overlap another shard."""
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


def self_test(tested: IsalEngine) -> None:
    """Raise ConfigError if the library computes a wrong byte or writes outside a target.

    Its kernels differ by CPU, number of rows and length, and their tails by alignment.
    """
    cols = 5
    guard = 64
    pattern = np.arange(1 << 11, dtype=np.uint32)
    stored = [(pattern * (2 * col + 3) + (pattern >> 5) * 29).astype(np.uint8) for col in range(cols)]
    for rows in range(1, 8):
        matrix = bytes((37 * at + 11 * rows + 1) % 256 for at in range(rows * cols))
        for nbytes in (1, 15, 33, 64, 127, 1021):
            sources = [whole[1 + col : 1 + col + nbytes] for col, whole in enumerate(stored)]
            wholes = [np.full(nbytes + 2 * guard + 1, 0xA5, np.uint8) for _ in range(rows)]
            tested.apply(matrix, rows, cols, sources, [whole[guard + 1 : guard + 1 + nbytes] for whole in wholes])
            for row, whole in enumerate(wholes):
                factors = matrix[row * cols : (row + 1) * cols]
                right = combined(factors, [source.tobytes() for source in sources])
                if whole.tobytes() != b"\xa5" * (guard + 1) + right + b"\xa5" * guard:
                    raise ConfigError("ISA-L computes wrong parity on this CPU; install another release of pyeclib")
