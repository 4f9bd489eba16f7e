"""Finds out which folders are on a network file system."""

import os
import tempfile
from pathlib import Path
from typing import Final

import psutil

_NETWORK_FILE_SYSTEMS: Final = ("nfs", "lustre", "gpfs", "beegfs", "ceph", "panfs", "wekafs", "fuse.glusterfs")


def _is_on_network(path: Path) -> bool:
    """Whether a file or folder is on a network file system, according to the table of mounts."""
    resolved = path.resolve()
    mounts = {one.mountpoint: one.fstype for one in psutil.disk_partitions(all=True)}
    kind = next((mounts[str(folder)] for folder in (resolved, *resolved.parents) if str(folder) in mounts), "")
    return kind.startswith(_NETWORK_FILE_SYSTEMS)


def local_temporary_folder() -> str:
    """A folder for files that threads with deadlines use. On some clusters, TMPDIR is on shared storage."""
    for folder in (tempfile.gettempdir(), "/tmp", "/dev/shm"):
        if os.access(folder, os.W_OK) and not _is_on_network(Path(folder)):
            return folder
    return tempfile.gettempdir()
