"""Free space for the next checkpoint on a disk that fits only the retained checkpoints.

Old checkpoints are normally pruned after a new one is committed, which needs space for one more. Without that space the
same ones are pruned before the write. Invariant: the newest committed checkpoint is never removed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from holdfast.proto.errors import HoldfastError

from ..universal.disk import free_bytes
from ..universal.retention import Candidate, plan_prune

HEADROOM: Final = 1.1
"""The next checkpoint may be this much larger than the newest, with the folders and small files that it needs."""


def is_disk_full(error: HoldfastError) -> bool:
    """Whether a write failed for lack of space or quota. Another host reports its error as text only."""
    return error.message.startswith("no space left")


def may_not_fit(newest: Path, *, copies: int = 1, beside_bytes: int = 0) -> bool:
    """Whether the file system may lack the space for more checkpoints like this one, beside other data."""
    with contextlib.suppress(OSError):
        nbytes = sum(path.stat().st_size for path in newest.rglob("*"))
        return free_bytes(newest) < HEADROOM * copies * nbytes + beside_bytes
    return False


def plan_early_prune(found: Sequence[Candidate], *, keep_last: int, keep_best: int) -> list[str]:
    """Names that the next commit would prune, whatever its metric, except for the newest checkpoint."""
    return plan_prune(found, keep_last=keep_last - 1, keep_best=keep_best)
