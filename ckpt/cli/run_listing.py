"""Finds the checkpoints in a run folder that `prune --keep-last` may remove, and explains why the others stay.

Removal is irreversible, so anything doubtful stays. A folder that contains Holdfast checkpoints is a Holdfast run, and
nothing else in it is touched. Otherwise the candidates are a framework's numbered checkpoints. Checkpoints whose names
differ in more than their numbers form separate series, and each series retains its own newest.
"""

import os
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path, PurePath
from typing import Any, Final

from ..formats.configs import read_json
from ..formats.frameworks.folders import TRAINER_STATE
from ..formats.registry import detect
from ..remote.location import Location, Place
from ..universal.accounting import damaged_files, framework_of
from ..universal.disk import explained
from ..universal.errors import CheckpointError, ObjectStoreError, UsageError
from ..universal.file_kinds import kinds_of
from ..universal.model import Checkpoint
from ..universal.open import named_by_latest
from ..universal.retention import POINTER, committed
from ..universal.tools.metrics import step_of
from .source import open_path

_NUMBER: Final = r"(?<==)-?(nan|inf|\d+(\.\d+)?(e[-+]?\d+)?)|\d+(\.\d+)?"
_NUMBERED_FOLDER: Final = r"checkpoint[-_](\d{1,15})"
"""How transformers and Accelerate name their folders."""
_NOT_OF_THIS_RUN: Final = "it is not a complete checkpoint of this Holdfast run"
_MARKED: Final = r"(?i)(?<![a-z])(last|best|final)(?![a-z])"


@dataclass(frozen=True, slots=True)
class SavedCheckpoint:
    name: str
    step: int
    checkpoint: Checkpoint


@dataclass(slots=True)
class RunListing:
    """The contents of a run folder."""

    series: list[list[SavedCheckpoint]] = field(default_factory=list)
    """The candidates for removal, grouped by series, oldest first."""
    protected: dict[str, str] = field(default_factory=dict)
    """Name of each checkpoint that something refers to -> a description of the referrer."""
    untouched: dict[str, str] = field(default_factory=dict)
    """Name of each checkpoint that is not a candidate -> the reason."""


def list_run(folder: Place) -> RunListing:
    """Open the headers of every checkpoint in `folder`."""
    listing, opened = RunListing(), {}
    with explained(folder, "listing a folder"):
        entries = [folder / name for name in sorted(one.name for one in folder.iterdir()) if not name.startswith(".")]
    own_run = any(committed(path) and not path.name.endswith(".holdfast") and not _is_link(path) for path in entries)
    if isinstance(folder, Location) and not own_run:
        raise UsageError("at a URL, --keep-last prunes only Holdfast's checkpoints, and found none", path=str(folder))
    for path in entries:
        if _is_link(path):
            continue
        try:
            found = _open_candidate(path, own_run=own_run)
        except ObjectStoreError:
            raise
        except CheckpointError as error:
            found = f"it cannot be opened ({error.message})"
        if isinstance(found, str):
            listing.untouched[path.name] = found
        elif found is not None:
            opened[path.name] = found
    groups: dict[str, dict[str, Checkpoint]] = {}
    for name, checkpoint in opened.items():
        groups.setdefault("" if own_run else re.sub(_NUMBER, "#", name), {})[name] = checkpoint
    listing.series = [_ordered(group, listing.untouched, foreign=not own_run) for group in groups.values()]
    listing.series = [series for series in listing.series if series]
    if own_run and (named := named_by_latest(folder)) is not None:
        listing.protected[named.name] = POINTER
    for newest in (series[-1] for series in listing.series):
        listing.protected |= dict.fromkeys(_best_names(newest.checkpoint), f"{newest.name}, as the best checkpoint")
    return listing


def _is_link(path: Place) -> bool:
    return isinstance(path, Path) and path.is_symlink()


def _open_candidate(path: Place, *, own_run: bool) -> Checkpoint | str | None:
    """Return the checkpoint if it may be removed, the reason if it may not, or None if `path` is not a checkpoint."""
    if committed(path):
        checkpoint = open_path(path)
        if checkpoint.home is not None:
            return None  # an adopted checkpoint's manifest is removed together with that checkpoint
        return checkpoint if own_run else None
    if isinstance(path, Location):
        with explained(path, "listing a folder"):
            return _NOT_OF_THIS_RUN if path.is_dir() else None
    numbered = path.is_dir() and re.fullmatch(_NUMBERED_FOLDER, path.name)
    if not numbered and not ((path.is_dir() or path.suffix in (".ckpt", ".pt", ".pth")) and detect(path)):
        return None
    if own_run:
        return _NOT_OF_THIS_RUN
    if not re.search(r"\d", path.name) or re.search(_MARKED, path.name):
        return "its name is not part of a numbered series"
    if path.is_dir() and any(re.fullmatch(_NUMBERED_FOLDER, name) for name in os.listdir(path)):
        return "it is a run folder with checkpoints of its own"
    checkpoint = open_path(path, adopted=False)
    if numbered or framework_of(checkpoint):
        return checkpoint
    return f"checkpoints of the format {checkpoint.format} are not pruned"


def _ordered(group: dict[str, Checkpoint], untouched: dict[str, str], *, foreign: bool) -> list[SavedCheckpoint]:
    """Sort one series by step. Checkpoints with no known step, or that may be incomplete, are added to `untouched`."""
    numbers = {name: re.fullmatch(_NUMBERED_FOLDER, name) if foreign else None for name in group}
    steps = {name: int(number[1]) if number else step_of(group[name]) for name, number in numbers.items()}
    untouched |= {name: "it does not record its step" for name, step in steps.items() if step is None}
    found = [SavedCheckpoint(name, int(step), group[name]) for name, step in steps.items() if step is not None]
    complete: list[SavedCheckpoint] = []
    for one in sorted(found, key=lambda one: (one.step, one.name)):
        # Frameworks write one file at a time. Counting an unfinished folder could remove the last usable one.
        lacking = _parts(complete[-1].checkpoint) - _parts(one.checkpoint) if foreign and complete else set()
        if lacking:
            untouched[one.name] = f"it may be unfinished, and does not count: it has no {', '.join(sorted(lacking))}"
        else:
            complete.append(one)
    return complete


def _parts(checkpoint: Checkpoint) -> set[str]:
    """Return the kinds of training state that are present and intact."""
    damaged = damaged_files(checkpoint)
    broken = {f"{kind} state" for kind in kinds_of(damaged).values()}
    found = {f"{topic} state" for topic, kept in checkpoint.completeness.items() if kept != "absent"}
    return (found - broken) | ({TRAINER_STATE} & checkpoint.opaque.keys())


def _best_names(newest: Checkpoint) -> Iterator[str]:
    """The checkpoints that the framework will load as the best ones when this run resumes or ends."""
    callbacks = newest.topic("client").get("callbacks")
    states: list[Any] = list(callbacks.values()) if isinstance(callbacks, dict) else []
    if newest.foreign and TRAINER_STATE in newest.opaque:
        states.append(read_json(newest.root, TRAINER_STATE))
    for state in filter(lambda state: isinstance(state, dict), states):
        # Without a monitored metric, Lightning calls the previous checkpoint the best one.
        path = state.get("best_model_path") if state.get("monitor") else state.get("best_model_checkpoint")
        if isinstance(path, str):
            yield PurePath(path).name
