"""In-memory storage for torch.distributed.checkpoint that survives rank restarts and needs no disk.

    dcp.save(state, storage_writer=holdfast.dcp.Writer())
    if holdfast.dcp.saved():
        dcp.load(state, storage_reader=holdfast.dcp.Reader())

The checkpoints are stored in a folder that `holdfast run` creates, and removes when the job ends:

    HOLDFAST_MEMORY/.dcp-8   being written
    HOLDFAST_MEMORY/dcp-7    the newest complete one; removed once the next is complete, so two must fit

torch's own planner is used, so a checkpoint can be loaded with a different world size. The memory is local to one host.
Multi-host jobs need holdfast.protect() or a disk.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Any, Final

from torch.distributed.checkpoint.filesystem import FileSystemReader, FileSystemWriter

from holdfast.proto import env
from holdfast.proto.errors import ConfigError

_NAME: Final = "dcp-"


def saved() -> bool:
    """Check for an in-memory checkpoint.

    Returns:
        Whether a complete checkpoint exists.

    Raises:
        ConfigError: The job has no memory folder, or runs on several hosts.
    """
    return bool(_entries(_folder()))


class MemoryWriter(FileSystemWriter):
    """A reusable StorageWriter that saves to memory. Each save replaces the last, whatever its `checkpoint_id`.

    Args:
        **options: Passed to torch's FileSystemWriter.

    Raises:
        ConfigError: The job has no memory folder, or runs on several hosts. A save raises it for
            `use_collectives=False`.
    """

    def __init__(self, **options: Any) -> None:
        self._folder = _folder()
        super().__init__(self._folder, sync_files=False, **options)

    def reset(self, checkpoint_id: object = None) -> None:
        """Ignore `checkpoint_id`. torch calls this only if the save has one."""
        super().reset()

    def set_up_storage_writer(self, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        """Start a save. No rank gets here before the previous save is complete, so all choose the same number."""
        super().set_up_storage_writer(is_coordinator, *args, **kwargs)
        if not self.use_collectives:
            raise ConfigError("all ranks must write an in-memory checkpoint together: remove use_collectives=False")
        number = max(_entries(self._folder), default=0) + 1
        self._entry = self._folder / f"{_NAME}{number}"
        self.path = self._folder / f".{_NAME}{number}"

    def prepare_global_plan(self, plans: list[Any]) -> list[Any]:
        """Remove the leftovers of an interrupted save. Runs on one rank, before any rank writes."""
        shutil.rmtree(self.path)
        os.mkdir(self.path)
        return super().prepare_global_plan(plans)

    def finish(self, metadata: Any, results: list[Any]) -> None:
        """Commit the checkpoint by renaming it, then remove older ones. Runs on one rank, after all have written."""
        super().finish(metadata, results)
        older = _entries(self._folder).values()
        os.rename(self.path, self._entry)
        for entry in older:
            shutil.rmtree(entry)


class MemoryReader(FileSystemReader):
    """A StorageReader for the newest complete in-memory checkpoint.

    Raises:
        ConfigError: There is no checkpoint, or the job has no memory folder or runs on several hosts.
    """

    def __init__(self) -> None:
        entries = _entries(_folder())
        if not entries:
            raise ConfigError("no checkpoint is in memory: check holdfast.dcp.saved() first")
        super().__init__(entries[max(entries)])

    def reset(self, checkpoint_id: object = None) -> None:
        """Ignore `checkpoint_id`. torch calls this only if the load has one."""
        super().reset()


Writer, Reader = MemoryWriter, MemoryReader
"""The names that scripts use, as in holdfast.dcp.Writer()."""


def _folder() -> Path:
    folder = os.environ.get(env.MEMORY, "")
    if not folder:
        raise ConfigError(f"{env.MEMORY} is not set: `holdfast run` sets it on a host that has room in /dev/shm")
    if os.environ.get("LOCAL_WORLD_SIZE") != os.environ.get("WORLD_SIZE"):
        raise ConfigError("holdfast.dcp supports one host only: use holdfast.protect() for multi-host jobs")
    return Path(folder)


def _entries(folder: Path) -> dict[int, Path]:
    """The complete checkpoints, by number."""
    return {int(path.name.removeprefix(_NAME)): path for path in folder.glob(f"{_NAME}*")}
