"""Small universal checkpoints with known tensors, and a disk that fails or kills the process at a chosen call."""

import errno
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from holdfast.ckpt.universal.disk import Disk, Unsynced
from holdfast.ckpt.universal.model import Checkpoint, ParamGroup, TensorState
from holdfast.ckpt.universal.write.staging import WriteOptions
from holdfast.ckpt.universal.write.writer import Details, Writer

DTYPES = {"F32": np.float32, "BF16": np.uint16, "I64": np.int64, "U8": np.uint8, "BOOL": np.bool_}

DETAILS = Details(
    metadata={
        "trainer": {"step": 7, "lr": 0.1, "best": float("inf")},
        "rng": {"seed": 3},
        "source": {"mesh": {"pp": 2}},
    },
    groups=(
        ParamGroup(0, {"lr": 0.1, "betas": [0.9, 0.95]}, ("embed", "layer.0")),
        ParamGroup(1, {"lr": 0.2}, ("bias",)),
    ),
    steps={"embed": 7, "layer.0": 7, "bias": 5},
    aliases={"head": "embed"},
    completeness={"rng": "exact", "data": "absent"},
)


def tensors(seed: int = 0, scale: int = 1) -> dict[tuple[str, str], tuple[str, np.ndarray[Any, Any]]]:
    """(name, state) -> (dtype, array): large and small, scalars, empty ones, several dtypes."""
    chance = np.random.default_rng(seed)
    found: dict[tuple[str, str], tuple[str, np.ndarray[Any, Any]]] = {}
    shapes = {"embed": (96 * scale, 256), "layer.0": (64 * scale, 96), "bias": (33,)}
    for name, shape in shapes.items():
        found[name, "weight"] = ("BF16", chance.integers(0, 1 << 15, shape, np.uint16))
        for state in ("fp32", "exp_avg", "exp_avg_sq"):
            found[name, state] = ("F32", chance.standard_normal(shape, np.float32))
    found["rope", "buffer"] = ("I64", chance.integers(0, 1 << 40, (5, 3)))
    found["mask", "buffer"] = ("BOOL", chance.integers(0, 2, (7,)).astype(np.bool_))
    found["count", "buffer"] = ("I64", np.array(41))
    found["none", "fp32"] = ("F32", np.zeros((0, 4), np.float32))
    found["cpu", "rng"] = ("U8", chance.integers(0, 255, 5056, np.uint8))
    return found


def plans(found: dict[tuple[str, str], tuple[str, np.ndarray[Any, Any]]]) -> list[TensorState]:
    return [TensorState(name, state, dtype, array.shape) for (name, state), (dtype, array) in found.items()]


def save(
    target: Path,
    *,
    seed: int = 0,
    scale: int = 1,
    options: WriteOptions | None = None,
    disk: Disk | None = None,
    piece: int = 50_000,
) -> Checkpoint:
    """Write tensors(seed) in pieces of `piece` elements. A resumed write skips the pieces that are already stored."""
    found = tensors(seed, scale)
    with Writer(target, options or WriteOptions(fsync=False), disk) as writer:
        writer.begin(plans(found))
        for (name, state), (_, array) in found.items():
            flat = array.reshape(-1)
            for start, stop in writer.missing(name, state):
                for low in range(start, stop, piece):
                    high = min(low + piece, stop)
                    writer.put(name, state, flat[low:high].data.cast("B"), (low, high))
        writer.put_opaque("odd.bin", b"somebody's bytes")
        return writer.commit(DETAILS)


class FaultyDisk(Disk):
    """Counts modifying calls. From call `at` on it raises ENOSPC, or kills the process if `die` is set."""

    def __init__(self, at: int = -1, *, die: bool = False) -> None:
        self.calls = 0
        self._at = at
        self._die = die

    def _count(self, fd: int = -1, data: Any = None, offset: int = 0) -> None:
        self.calls += 1
        if self._at < 0 or self.calls < self._at:
            return
        if self._die:
            if data is not None:  # a torn write: only half of the data is stored
                os.pwrite(fd, data[: len(data) // 2], offset)
            os.kill(os.getpid(), signal.SIGKILL)
        raise OSError(errno.ENOSPC, "No space left on device")

    def allocate(self, fd: int, nbytes: int) -> None:
        self._count()
        super().allocate(fd, nbytes)

    def pwrite(self, fd: int, data: memoryview, offset: int) -> None:
        self._count(fd, data, offset)
        super().pwrite(fd, data, offset)

    def append(self, fd: int, data: bytes) -> None:
        self._count()
        super().append(fd, data)

    def fsync(self, fd: int) -> None:
        self._count()
        super().fsync(fd)

    def mkdir(self, path: Path) -> None:
        self._count()
        super().mkdir(path)

    def rename(self, source: Path, target: Path) -> None:
        self._count()
        super().rename(source, target)

    def unlink(self, path: Path) -> None:
        self._count()
        super().unlink(path)


class Bucket(Unsynced):
    """A mounted bucket, which renames files but not folders. It calls `before` ahead of each change to a name."""

    def __init__(self, before: Callable[[], None] = lambda: None, *, error: int = errno.EPERM) -> None:
        self._before = before
        self._error = error

    def rename(self, source: Path, target: Path) -> None:
        self._before()
        if source.is_dir():
            raise OSError(self._error, os.strerror(self._error))
        super().rename(source, target)

    def unlink(self, path: Path) -> None:
        self._before()
        super().unlink(path)

    def remove_tree(self, path: Path) -> None:
        self._before()
        super().remove_tree(path)
