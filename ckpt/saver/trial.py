"""Tries at the start of a job what its checkpoints will need later, so that it never trains without saving."""

from __future__ import annotations

import logging
import os
import shutil
from pathlib import Path
from typing import Final

from holdfast.proto.errors import ConfigError

from ..universal.errors import CheckpointError
from ..universal.open import open_checkpoint
from ..universal.retention import prune, write_latest
from ..universal.write.save import Part, save_universal
from .disk_space import is_disk_full
from .step_selection import name_of

log = logging.getLogger("holdfast.saver")

_REMEDY: Final = (
    "use a file system that can write at any offset, sync and rename files, or for a mounted bucket its s3:// or "
    "gs:// URL"
)


def try_commit(folder: Path, option: str) -> None:
    """Create the folder, and commit, open and remove a tiny checkpoint in a hidden subfolder.

    A full disk only causes a warning, because the saver can make room and tries again at each checkpoint.

    Raises:
        ConfigError: The folder cannot hold checkpoints. The message names it as `option`.
    """
    trial, name = folder / f".probe-{os.urandom(8).hex()}", name_of(0)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        trial.mkdir()
    except OSError as error:
        raise ConfigError(f"{option} {folder} cannot be written: {error.strerror}") from None
    try:
        save_universal(trial / name, [Part("probe", "weight", "U8", (8,), 0, 8, bytes(8))])
        open_checkpoint(trial / name)
        write_latest(trial, name)
        write_latest(trial, name)  # some file systems rename a file only to a new name
        prune(trial, [name])
    except CheckpointError as error:
        if not is_disk_full(error):
            raise ConfigError(f"{option} {folder} cannot hold checkpoints: {error.message}; {_REMEDY}") from None
        log.warning("%s %s is full: no checkpoint can be written until it has room", option, folder)
    finally:
        shutil.rmtree(trial, ignore_errors=True)
