"""Makes Lightning's checkpoints and CSV logs continue in a process that repeats the script.

Lightning takes such a process for a new experiment. It numbers a new folder and forgets the best checkpoint, gives a
checkpoint that is written again a suffix, and deletes the log that it finds.
"""

from __future__ import annotations

import csv
import functools
import json
import os
import re
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from types import ModuleType
from typing import Any, Final

from fsspec.core import url_to_fs

from holdfast.proto import env

from ...base.compat.import_hooks import after_import
from ..snapshot.sequence import repeats_script
from .framework_state import replace_until

_LAST_SAVED: Final = ("_last_global_step_saved", "_last_checkpoint_saved")
"""ModelCheckpoint's state_dict() omits these."""
_VERSION: Final = re.compile(r"\bversion_\d+\b")


class CheckpointFiles:
    """The folder of one ModelCheckpoint, and the files that it had at the snapshot."""

    def __init__(self, callback: Any, undo: ExitStack, *, lists: bool) -> None:
        """`lists` is true on the rank that decides whether a file exists."""
        self._callback, self._lists = callback, lists
        self._later: set[str] = set()  # Written by steps that were lost.
        self._listed: tuple[object, str] = None, "[]"
        self._exists = replace_until(undo, callback, "file_exists", self._file_exists)

    def _file_exists(self, path: Any, trainer: Any) -> Any:
        """Let a repeated step replace its file. The original is a collective, so it is always called."""
        is_later = str(path) in self._later
        self._later.discard(str(path))
        return self._exists(f"{path}.absent" if is_later else path, trainer)

    def _files(self) -> set[str]:
        folder = str(self._callback.dirpath)
        with suppress(OSError):
            found = url_to_fs(folder)[0].ls(folder, detail=False) if self._lists else ()
            return {os.path.join(folder, os.path.basename(one)) for one in found}
        return set()

    def state_dict(self) -> dict[str, Any]:
        """The folder is listed again only after a checkpoint has been saved."""
        saved = [getattr(self._callback, name) for name in _LAST_SAVED]
        if self._listed[0] != saved:
            self._listed = saved, json.dumps(sorted(self._files() - self._later))
        folder, job = str(self._callback.dirpath), os.environ.get(env.JOB, "")
        return {"job": job, "folder": folder, "saved": json.dumps(saved), "files": self._listed[1]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Call before the callback's own load_state_dict(), which ignores the state of another folder."""
        callback, folder = self._callback, state["folder"]
        is_same_job = repeats_script() and state["job"] == os.environ.get(env.JOB, "")
        if not is_same_job and _VERSION.sub("", folder) != _VERSION.sub("", str(callback.dirpath)):
            return  # A new job resumes, and has chosen another folder.
        callback.dirpath, saved = folder, json.loads(state["saved"])
        vars(callback).update(zip(_LAST_SAVED, saved, strict=True))
        if is_same_job:  # A new job must not replace files that it has not written.
            self._listed, self._later = (saved, state["files"]), self._files() - set(json.loads(state["files"]))


@functools.cache
def continue_csv_logs() -> None:
    """If this process repeats the script, make CSVLogger append to the file that it finds."""
    if repeats_script():
        packages = ("lightning.fabric", "lightning_fabric")
        after_import({f"{package}.loggers.csv_logs": _patch_writer for package in packages})


def _patch_writer(module: ModuleType) -> None:
    writer = module._ExperimentWriter
    writer._check_log_dir_exists = lambda self: None
    writer.save = _with_known_columns(writer.save)


def _with_known_columns(save: Callable[[Any], None]) -> Callable[[Any], None]:
    def continued(writer: Any) -> None:
        if writer.metrics and not writer.metrics_keys:
            path = writer.metrics_file_path
            with suppress(FileNotFoundError), url_to_fs(path)[0].open(path, "r", newline="") as file:
                writer.metrics_keys = next(csv.reader(file), [])
        save(writer)

    return continued
