"""Tells which arrays are views of files. Reading one waits for its storage, and crashes if the file has been cut."""

import bisect
import contextlib
import enum
import functools
import io
import re
from typing import Any, Final

import numpy as np
import torch

from ...base.state.inspection import is_of

_REGION: Final = re.compile(rb"^(\w+)-(\w+) (\S+) \S+ \S+ \d+ *(.*)$", re.MULTILINE)
_SHARED_MEMORY: Final = (b"/dev/", b"/memfd:", b"/SYSV", b"/anon_hugepage")


class Backing(enum.Enum):
    """Where the elements of an array are."""

    MEMORY = enum.auto()
    DATA_FILE = enum.auto()
    """In a file that is read-only, that keeps all changes, or that holds integers. Also in a map that is closed."""
    LOADED_FILE = enum.auto()
    """In a private map of floats, such as loaded weights, which training may change."""


class MappedFiles:
    """The memory maps of this process. Valid only while the script does not run."""

    @functools.cached_property
    def _regions(self) -> list[tuple[bytes, ...]]:
        with contextlib.suppress(OSError), io.FileIO("/proc/self/maps") as file:
            return _REGION.findall(file.readall())
        return []

    def backing(self, array: Any) -> Backing:
        """Classify a dense tensor or a plain numpy array, without reading it."""
        if not (address := _borrowed_address(array)) or not self._regions:
            return Backing.MEMORY
        index = bisect.bisect(self._regions, address, key=lambda region: int(region[0], 16))
        _, end, permissions, path = self._regions[index - 1]
        if address >= int(end, 16):
            return Backing.DATA_FILE
        if not path.startswith(b"/") or path.startswith(_SHARED_MEMORY):
            return Backing.MEMORY
        has_floats = array.is_floating_point() if is_of(array, torch.Tensor) else array.dtype.kind == "f"
        return Backing.LOADED_FILE if has_floats and permissions == b"rw-p" else Backing.DATA_FILE


def _borrowed_address(array: Any) -> int:
    """The address of the first element; 0 if torch or numpy has allocated it."""
    if is_of(array, torch.Tensor):
        return int(array.data_ptr()) if array.device.type == "cpu" and not array.untyped_storage().resizable() else 0
    base = array
    while type(base) is np.ndarray:
        base = base.base
    return 0 if base is None else int(array.__array_interface__["data"][0])
