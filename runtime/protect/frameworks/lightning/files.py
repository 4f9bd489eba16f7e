"""Makes Lightning's ModelCheckpoint continue in a process that repeats the script.

Lightning takes such a process for a new experiment. It numbers a new folder and forgets the best checkpoint, and gives
a checkpoint that is written again a suffix.
"""

import json
import os
import re
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from typing import Any, Final

from fsspec.core import url_to_fs

from holdfast.proto import env

from ....base.objects.replacement import replace_until
from ....base.repeat import launch, setup
from ...snapshot.sequence import repeats_script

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

    def _file_exists(self, filepath: Any, *given: Any, **named: Any) -> Any:
        """Let a repeated step replace its file. The original is a collective, so it is always called."""
        is_later = str(filepath) in self._later
        self._later.discard(str(filepath))
        absent = ".absent".join(os.path.splitext(filepath))  # NeMo's callback asserts the extension.
        return self._exists(absent if is_later else filepath, *given, **named)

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
        return {
            "folder": str(self._callback.dirpath),
            "saved": json.dumps(saved),
            "files": self._listed[1],
            "later": json.dumps(sorted(self._later)),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Call before the callback's own load_state_dict(), which ignores the state of another folder."""
        callback, folder = self._callback, state["folder"]
        is_same_job = repeats_script() and not launch.is_new()
        if not is_same_job and _VERSION.sub("", folder) != _VERSION.sub("", str(callback.dirpath)):
            return  # A new launch resumes, and has chosen another folder.
        callback.dirpath, saved = folder, json.loads(state["saved"])
        vars(callback).update(zip(_LAST_SAVED, saved, strict=True))
        if is_same_job or setup.is_continued(folder):  # Elsewhere, a later file may be another job's.
            self._listed = saved, state["files"]
            setup.with_earlier_files(self._find_later)
        elif not os.environ.get(env.RESUME_NAMED):  # The job has stopped before it repeated all of its lost steps.
            self._later = set(json.loads(state.get("later", "[]")))

    def keep_threshold(self, own_state: Mapping[str, Any]) -> None:
        """Call after the callback's load_state_dict(). NeMo's computes a k-th best score although it has fewer."""
        if set(self._callback.best_k_models) == set(own_state.get("best_k_models", ())):
            names = own_state.keys() & {"kth_value", "kth_best_model_path"}
            vars(self._callback).update({name: own_state[name] for name in names})

    def _find_later(self) -> None:
        self._later = self._files() - set(json.loads(self._listed[1]))
