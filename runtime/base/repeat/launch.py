"""Tells a recovery from a new launch, and says what has changed since a state was saved.

A launch is one start of a job by its user or scheduler, with all of its recoveries. Each snapshot has its record.

    the state is of this launch       a recovery: everything is restored, and other code stops the job
    of an earlier one in this folder  the job continues: progress is restored, and the trackers continue their runs
    of any other                      a branch: progress is restored, and the other job's outputs are left alone
"""

import contextlib
import functools
import json
import os
import sys
from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any, Final

from holdfast.proto import env
from holdfast.proto.errors import HoldfastError
from holdfast.proto.lineage import course_in

from . import code

_NAMED_MAX: Final = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class LaunchRecord:
    """What a snapshot says of its launch. An earlier release has stored none, which reads as the default."""

    id: str = ""
    folder: str = ""
    """The launch's checkpoint folder."""
    files: Mapping[str, str] = field(default_factory=dict)
    libraries: Mapping[str, str] = field(default_factory=dict)
    runs: Mapping[str, Any] = field(default_factory=dict)
    """The runs that the rank's trackers have started."""
    training: Mapping[str, Any] = field(default_factory=dict)
    """The training's fingerprint (experiment/fingerprint.py)."""
    rollback: int = 0
    """The number of the experiment's last rollback."""
    resume_map: str = ""

    @staticmethod
    def of(origin: Mapping[str, Any]) -> LaunchRecord:
        """The record in a state's origin."""
        stored = json.loads(origin.get("launch", "{}"))
        return LaunchRecord(**{one.name: stored[one.name] for one in fields(LaunchRecord) if one.name in stored})


@dataclass
class _Process:
    id: str = ""
    restored: LaunchRecord | None = None
    runs: dict[str, Any] = field(default_factory=dict)
    training: Mapping[str, Any] = field(default_factory=dict)
    started: Counter[str] = field(default_factory=Counter)
    encoded: tuple[object, dict[str, str]] = (None, {})


_process = _Process()


def begin(launch_id: str) -> None:
    """This process belongs to that launch. Without this call, its snapshots have no record."""
    _process.id = launch_id


def has_record() -> bool:
    """Whether begin() has been called."""
    return bool(_process.id)


def describe_training(fingerprint: Mapping[str, Any]) -> None:
    """Store these JSON values with the next snapshots."""
    if fingerprint != _process.training:
        _process.training = fingerprint
        _process.encoded = None, {}


def training() -> Mapping[str, Any]:
    """The fingerprint that the next snapshot gets."""
    return _process.training


def restored_training() -> Mapping[str, Any]:
    """The fingerprint in the state that was loaded last. Empty if it has none, or this process's own."""
    return {} if _process.restored is None else _process.restored.training


def restored_resume_map() -> str:
    """The --resume-map of the other launch whose state was loaded last."""
    return "" if _process.restored is None else _process.restored.resume_map


def origin() -> dict[str, str]:
    """The entry for the origin of a snapshot. It is cheap unless something has been imported since the last call."""
    key = (_process.id, len(sys.modules), len(_process.runs))
    if _process.id and _process.encoded[0] != key:
        record = LaunchRecord(
            id=_process.id,
            folder=os.environ.get(env.CHECKPOINTS, ""),
            files=_not_imported_yet() | code.files(),
            libraries=code.libraries(),
            runs=_process.runs,
            training=_process.training,
            rollback=course_in(os.environ).rollback,
            resume_map=os.environ.get(env.RESUME_MAP, ""),
        )
        _process.encoded = key, {"launch": json.dumps(asdict(record), sort_keys=True)}
    return _process.encoded[1] if _process.id else {}


def _not_imported_yet() -> dict[str, str]:
    """The files of an earlier process, which this one may import in a later step."""
    if _process.restored is None or is_new():
        return {}
    return {name: _digest_now(name) for name in _process.restored.files.keys() - code.files().keys()}


def _digest_now(name: str) -> str:
    return code.digest_on_disk(code.path_of(name))


def restored(state_origin: Mapping[str, Any]) -> None:
    """A state with this origin is being loaded."""
    if _process.id and "launch" in state_origin and state_origin["launch"] == origin()["launch"]:
        _process.restored = None
    elif _process.id:
        _process.restored = LaunchRecord.of(state_origin)
        _process.encoded = None, {}


def is_new() -> bool:
    """Whether the state that was loaded last is from another launch."""
    return _process.restored is not None and _process.restored.id != _process.id


def is_other_job() -> bool:
    """Whether that state is from a launch with other code, arguments or settings."""
    unplaced = {"calls": None}  # A script may resume in another branch of an `if`.
    is_same = json.loads(json.dumps(training())) | unplaced == {**restored_training(), **unplaced}
    return is_new() and (not is_same or bool(changes()))


def changed_files() -> list[str]:
    """The source files that differ from those of the state that was loaded last."""
    if (before := _process.restored) is None:
        return []
    loaded = code.files(also_new=True)
    return [
        code.shown(name)
        for name, digest in before.files.items()
        if code.is_source(name) and (loaded.get(name) or _digest_now(name) or digest) != digest
    ]


def changes() -> str:
    """The files and libraries that differ from those of the state that was loaded last. Empty if none does."""
    if (before := _process.restored) is None:
        return ""
    found = changed_files()
    for name, version in code.libraries().items():
        if before.libraries.get(name, version) != version:
            found.append(f"{name} ({before.libraries[name]} to {version})")
    if len(found) > _NAMED_MAX:
        return f"{', '.join(found[:_NAMED_MAX])} and {len(found) - _NAMED_MAX} more"
    return ", ".join(found)


# ---- what a launch inherits -------------------------------------------------------------------------------


def resumes_in_own_folder() -> bool:
    """Whether the launch starts from a checkpoint in its own folder. This reads no file."""
    path = os.environ.get(env.RESUME, "").partition(":")[2]
    folder = os.environ.get(env.CHECKPOINTS, "")
    return bool(path and folder) and is_same_place(os.path.dirname(path), folder)


def is_same_place(one: str, other: str) -> bool:
    """Whether two paths or URLs name one folder."""
    return one == other or os.path.realpath(one) == os.path.realpath(other)


def is_branch() -> bool:
    """Whether the launch starts from another job's checkpoint, or from a copy of a folder that still exists."""
    return env.RESUME in os.environ and _ancestor() is None


def continued_runs() -> Mapping[str, Any]:
    """The runs of the launch that this one continues. Empty if the user has named a checkpoint, which may be older."""
    ancestor = None if os.environ.get(env.RESUME_NAMED) else _ancestor()
    return {} if ancestor is None else ancestor.runs


@functools.cache
def _ancestor() -> LaunchRecord | None:
    """This rank's record in the launch that this one continues. None if there is no such launch."""
    if not resumes_in_own_folder():
        return None
    from holdfast.ckpt.remote.location import locate
    from holdfast.ckpt.saver.step_selection import committed_steps, trainer_folders  # Most jobs never get here.

    folder = locate(os.environ[env.CHECKPOINTS])
    # The newest checkpoint serves as well as the one that the launch began with, which may have been pruned.
    with contextlib.suppress(HoldfastError, OSError):
        later = sorted(trainer_folders(folder), key=lambda path: (len(path.name), path.name))
        newest = [path for one in (folder, *later) for path in committed_steps(one, 1).values()]
        record = _record_in(str(newest[-1])) if newest else LaunchRecord()
        if record.rollback != course_in(os.environ).rollback:  # Its runs have the curves of the abandoned steps.
            record = replace(record, runs={})
        is_elsewhere = bool(record.folder) and not is_same_place(record.folder, str(folder))
        return None if is_elsewhere and _has_checkpoints(record.folder) else record
    return LaunchRecord()


@functools.cache
def has_begun(folder: str, trainer: int) -> bool:
    """Whether the script's training with this number has a checkpoint."""
    from holdfast.ckpt.saver.step_selection import folder_of

    return _has_checkpoints(str(folder_of(folder, trainer)))


def _has_checkpoints(folder: str) -> bool:
    from holdfast.ckpt.saver.step_selection import committed_steps

    with contextlib.suppress(HoldfastError, OSError):
        return bool(committed_steps(folder, 1))
    return False


def _record_in(path: str) -> LaunchRecord:
    from holdfast.ckpt.memory import metadata
    from holdfast.ckpt.universal.open import open_checkpoint

    slots: Any = open_checkpoint(path).metadata.get("slots") or {}
    if (slot := slots.get(os.environ.get("RANK", "0"))) is None:
        return LaunchRecord()
    return LaunchRecord.of(metadata.decode(slot["blob"], slot["extras"], expand=False)["origin"])


class Run:
    """A run that a tracker is about to start. It is matched by its number, because the script may have been edited."""

    def __init__(self, kind: str) -> None:
        _process.started[kind] += 1
        self._key = f"{kind} #{_process.started[kind]}"

    def inherited(self) -> Any:
        """What record() got in the launch that this one continues, or None."""
        ancestor = _ancestor()
        return None if ancestor is None else ancestor.runs.get(self._key)

    def record(self, value: Any) -> None:
        """Store a JSON value for later launches."""
        _process.runs[self._key] = value
        _process.encoded = None, {}


def broken_runs() -> list[str]:
    """The trackers that have started another run than in the state that was loaded last."""
    before = _process.restored.runs if _process.restored is not None else {}
    return sorted({key.split()[0] for key, value in _process.runs.items() if before.get(key, value) != value})
