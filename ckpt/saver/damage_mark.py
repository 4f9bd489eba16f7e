"""The mark that a rank leaves in a checkpoint whose bytes are wrong, so that the next start passes over it."""

import contextlib

from ..remote.location import Place
from ..universal.errors import CheckpointError, CorruptError
from ..universal.manifest import MARK


def has_wrong_digest(error: CheckpointError) -> bool:
    """Whether the error shows bytes that differ from those written."""
    return isinstance(error, CorruptError) and error.message == "digest mismatch"


def mark_damaged(path: Place, reason: str) -> bool:
    """Make the next start pass over a checkpoint. Returns whether the mark could be written."""
    with contextlib.suppress(OSError):
        (path / MARK).write_bytes(reason.encode())
        return True
    return False
