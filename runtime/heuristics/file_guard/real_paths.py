"""Resolves the job's own folders, also while their storage has paused, from what an earlier process has found."""

import contextlib
import hashlib
import os
from pathlib import Path

from holdfast.proto.slow_storage import StoragePaused, promptly


def real_path(folder: str, private: str | Path) -> str:
    """Like os.path.realpath(). `private` is the host's folder for the records of setups."""
    record = Path(private, f"path-{hashlib.sha256(os.fsencode(os.path.abspath(folder))).hexdigest()[:16]}")
    try:
        found = promptly(lambda: os.path.realpath(folder))
    except StoragePaused:
        with contextlib.suppress(OSError):
            if known := record.read_bytes():
                return os.fsdecode(known)
        found = os.path.realpath(folder)
    with contextlib.suppress(OSError):
        if not record.exists():
            record.write_bytes(os.fsencode(found))
    return found
