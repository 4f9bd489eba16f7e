"""Creates a host's `HOLDFAST_MEMORY` folder, fills it from disk on resume, and saves it to disk when the job ends."""

from __future__ import annotations

import contextlib
import logging
from dataclasses import replace
from pathlib import Path
from typing import Final

from holdfast.ckpt.remote.location import Location
from holdfast.ckpt.universal.own_files import head_of, own_place
from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs.records import load_record
from holdfast.proto.log import job_log

from ...processes import as_typed
from ..host_spec import Site
from ..run_context import LocalRun
from ..services.checkpoint_options import LATEST, OWN, Saving
from .folder import KEPT, MemoryFolder

log = logging.getLogger(__name__)
HOST_COUNT_FILE: Final = f"{OWN}.hosts"
"""Records how many hosts the job had when it saved HOLDFAST_MEMORY."""


class HostMemory:
    """Owns this host's memory folder. `folder` is None before `open`, or if there is no shared memory for it."""

    def __init__(self, run: LocalRun) -> None:
        self._run = run
        self.folder: MemoryFolder | None = None

    def open(self, job: str, site: Site, saving: Saving) -> None:
        """Take over the folder of the previous set of hosts, or create one and fill it for `--resume latest`.

        Raises:
            ConfigError: The checkpoint on disk was written by more hosts than the job has.
        """
        inherited = self._run.memory
        try:
            self.folder = folder = inherited or MemoryFolder(job, number=max(0, site.index))
            folder.kept, folder.hosts = 1 if site.hosts == 1 else KEPT, site.hosts
            if inherited is None and isinstance(saving.folder, Path) and saving.asked == LATEST and site.index >= 0:
                load_from_disk(folder, saving.folder)
        except OSError as error:
            log.info("%s is not set: %s", env.MEMORY, error)  # not a warning, because few scripts use it
            self.folder = None

    def has_checkpoints(self) -> bool:
        """Whether the folder holds a complete checkpoint."""
        return self.folder is not None and any(self.folder.held().values())

    def release(self) -> None:
        """Pass the folder to the run, so that it survives the shutdown of this host's services."""
        self._run.memory, self.folder = self.folder, None
        if self._run.memory is not None:
            self._run.memory.move()

    def save(self, saving: Saving, *, protected: bool) -> None:
        """Copy the newest checkpoint to disk and record the result in the run.

        If the job also has `protected` state, the run counts as saved only if that state was saved too.
        """
        run = self._run
        if self.folder is not None and (saved := save_to_disk(self.folder, saving, run.folder)) is not None:
            run.saved = saved and (run.saved or not protected)
            if not saved and saving.folder is not None:
                run.disk = replace(run.disk, write_failed=True, missing=f"the checkpoint in {env.MEMORY}")

    def close(self) -> None:
        """Remove the folder."""
        if self.folder is not None:
            self.folder.close()


def save_to_disk(memory: MemoryFolder, saving: Saving, run_folder: Path | None) -> bool | None:
    """Copy the script's newest checkpoint to --checkpoint-dir. Without one, copy it to `run_folder` if the job failed.

    It is never uploaded: if --checkpoint-dir is a URL, it is copied to `run_folder`.

    Returns:
        Whether the checkpoint is on disk, or None if there was nothing to copy.
    """
    folder = saving.folder or (run_folder if saving.rescue and not memory.ended_well else None)
    if isinstance(folder, Location):
        if run_folder is None and memory.path.is_dir() and any(memory.held().values()):
            job_log.warning(f"the checkpoint in {env.MEMORY} is lost: it can only be saved to a local --checkpoint-dir")
            return False
        folder = run_folder
    if folder is None or not memory.path.is_dir():
        return None
    try:
        path = memory.copy_to(_disk_folder(folder, memory.number))
        for writer in () if memory.ended_well else memory.held().keys() - {memory.number}:
            mirrored = memory.copy_to(_disk_folder(folder, writer), writer)  # that host may be lost
            path = path or mirrored
        if path is None:
            return None
        if (count := _host_count_file(folder)).exists() or memory.hosts > 1:
            count.write_text(str(memory.hosts))
    except OSError as error:
        job_log.warning(f"the checkpoint in {env.MEMORY} cannot be saved and is lost: {error}")
        return False
    advice = f"; continue with --checkpoint-dir {as_typed(folder)} --resume latest"
    job_log.info(f"{path.name} saved: {path}{'' if memory.ended_well else advice}")
    return True


def load_from_disk(memory: MemoryFolder, folder: Path) -> None:
    """Fill the memory folder with what `save_to_disk` wrote. Leftovers of an earlier, larger job are ignored.

    Raises:
        ConfigError: The job has too few hosts, so that no host would read some part of the checkpoint.
    """
    hosts = memory.hosts
    with contextlib.suppress(FileNotFoundError, ValueError):
        hosts = load_record(_host_count_file(folder), int)
    if any(_disk_folder(folder, host).is_dir() for host in range(memory.hosts, hosts)):
        raise ConfigError(
            f"{folder} has checkpoint parts of {hosts} hosts: resume on {hosts} hosts, not {memory.hosts}"
        )
    if memory.number < hosts:
        memory.fill(_disk_folder(folder, memory.number))


def _host_count_file(folder: Path) -> Path:
    """It is empty for a moment while another host writes it."""
    return own_place(
        folder / HOST_COUNT_FILE, lambda path: (text := head_of(path, 64)) == b"" or (text or b"").isdigit()
    )


def _disk_folder(folder: Path, host: int) -> Path:
    """The folder on disk for the checkpoints that the script wrote to HOLDFAST_MEMORY on `host`."""
    return folder / (f"{OWN}-{host}" if host else OWN)
