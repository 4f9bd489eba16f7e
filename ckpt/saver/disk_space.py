"""Free space for the next checkpoint on a disk that fits only the retained checkpoints.

Old checkpoints are normally pruned after a new one is committed, which needs space for one more. Without that space the
same ones are pruned before the write. Invariant: the newest committed checkpoint is never removed.
"""

import contextlib
import errno
import os
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from holdfast.proto.errors import HoldfastError

from ..universal.disk import Disk, free_bytes
from ..universal.retention import Candidate, plan_prune

HEADROOM: Final = 1.1
"""The next checkpoint may be this much larger than the newest, with the folders and small files that it needs."""
_PROBE_BYTES: Final = 16 << 30
"""The most in one file, which a parallel file system may store on a single server."""


def is_disk_full(error: HoldfastError) -> bool:
    """Whether a write failed for lack of space or quota. Another host reports its error as text only."""
    return error.message.startswith("no space left")


def may_not_fit(newest: Path, *, beside_bytes: int = 0) -> bool:
    """Whether the file system may lack the space for another checkpoint like this one, beside other data."""
    with contextlib.suppress(OSError):
        return free_bytes(newest) < _next_bytes(newest) + beside_bytes
    return False


def exceeds_quota(newest: Path, *, beside_bytes: int, may_write: bool) -> bool:
    """Like may_not_fit(), for a quota. Free space does not show one, so the bytes are reserved for a moment.

    If the file system cannot reserve blocks, only `may_write` finds the quota, by writing to each of them.
    """
    try:
        nbytes = _next_bytes(newest) + beside_bytes
        with contextlib.ExitStack() as files:
            for start in range(0, nbytes, _PROBE_BYTES):
                fd = files.enter_context(tempfile.TemporaryFile(prefix=".probe-", dir=newest.parent)).fileno()
                size = min(_PROBE_BYTES, nbytes - start)
                if may_write:
                    os.posix_fallocate(fd, 0, size)
                    os.fsync(fd)  # NFS reports a quota only now.
                else:
                    Disk().allocate(fd, size)
    except OSError as error:
        return error.errno == errno.EDQUOT
    return False


def _next_bytes(newest: Path) -> int:
    return int(HEADROOM * sum(path.stat().st_size for path in newest.rglob("*")))


def plan_early_prune(found: Sequence[Candidate], *, keep_last: int, keep_best: int) -> list[str]:
    """Names that the next commit would prune, whatever its metric, except for the newest checkpoint."""
    return plan_prune(found, keep_last=keep_last - 1, keep_best=keep_best)
