"""Warns if a repeated setup would not fit into the host's memory, where the first one had no snapshots beside it.

Only anonymous memory counts, because the kernel can drop the pages of a mapped weight file.
"""

import contextlib
import mmap
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from holdfast.ckpt.memory.memfd import RESERVE_BYTES
from holdfast.proto.units import format_size

SETTLED_STEPS: Final = 4
"""By then the snapshots and the optimizer state have their memory."""


def anonymous_bytes(pids: Iterable[int]) -> int:
    """The resident memory of these processes that is neither shared nor that of a file."""
    pages = 0
    for pid in pids:
        with contextlib.suppress(OSError, ValueError):
            _, resident, shared, *_ = map(int, Path(f"/proc/{pid}/statm").read_text().split())
            pages += resident - shared
    return pages * mmap.PAGESIZE


class SetupMemory:
    """The peak of one host's first setup. No I/O."""

    def __init__(self) -> None:
        self.is_settled = False
        """Whether the peak has been judged, or will not recur."""
        self._peak_bytes = 0

    def observe(self, ranks_bytes: int) -> None:
        """Record what the ranks use at one moment of their setup."""
        self._peak_bytes = max(self._peak_bytes, ranks_bytes)

    def warning(self, ranks_bytes: int, available_bytes: int, *, beside_ranks: bool) -> str:
        """Judge the peak once the snapshots have their memory. A warm standby's setup runs `beside_ranks`."""
        self.is_settled = True
        room_bytes = max(0, available_bytes - RESERVE_BYTES) + (0 if beside_ranks else ranks_bytes)
        if self._peak_bytes <= room_bytes:
            return ""
        what = "warm standbys" if beside_ranks else "a recovery"
        return (
            f"warning: {what} may run out of memory: the script's setup has used {format_size(self._peak_bytes)} of "
            f"this host's memory, and beside the snapshots only {format_size(room_bytes)} is left to repeat it. Give "
            "the host more memory, lower --redundancy, or load the model in smaller parts"
        )
