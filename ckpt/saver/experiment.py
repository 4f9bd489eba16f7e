"""The record of the experiment in a checkpoint folder: its identity, hash seed, retention and lineage.

The record moves with the folder. Only the saver that leads writes it, by one rename or request. Invariants:

* a folder without checkpoints begins a new experiment, whatever record is left in it;
* a default deletes nothing that an earlier launch may have been told to keep, also if its record is lost.
"""

import contextlib
import json
import logging
import os
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Final

from holdfast.proto.ids import NO_STEP
from holdfast.proto.inputs.typed import as_type
from holdfast.proto.lineage import Position, Start, with_start

from ..remote.location import Location, Place
from ..universal.disk import Disk, explained
from ..universal.own_files import own_place, read_record
from .step_selection import KEEP, committed_steps, trainer_folders

log = logging.getLogger("holdfast.saver")

RECORD: Final = ".holdfast-experiment.json"


@dataclass(frozen=True, slots=True, kw_only=True)
class Experiment:
    """The content of the record."""

    id: str
    hash_seed: int = 0
    """The PYTHONHASHSEED of its ranks, or 0 if Holdfast has not started them."""
    keep: int = 0
    """The last --checkpoint-keep, or 0 if none was given."""
    keep_best: int = 0
    kept_through: Mapping[str, int] = field(default_factory=dict)
    """By trainer, the newest of the checkpoints that an unknown retention has kept. A given `keep` ends this."""
    earlier_path: str = ""
    """Where the folder was when it had checkpoints and no record. Its model folders of that time name only this."""
    starts: tuple[Start, ...] = ()

    def chosen(self, *, keep: int | None, keep_best: int | None, hash_seed: int) -> Experiment:
        """The experiment after a launch with these options, of which None means that one was not given."""
        found = replace(self, hash_seed=self.hash_seed or hash_seed)
        if keep is not None:
            found = replace(found, keep=keep, kept_through={})
        return found if keep_best is None else replace(found, keep_best=keep_best)


def stored_in(folder: Place) -> Experiment | None:
    """The folder's experiment, or None if its record is missing or damaged. Raises CheckpointError."""
    with explained(folder, "reading the experiment's record"):
        return _read(folder / RECORD) or _read(_place_in(folder))


def found_in(folder: Place) -> Experiment:
    """The experiment of a folder that has no record. Raises CheckpointError."""
    steps = _steps_by_trainer(folder)
    return Experiment(
        id=os.urandom(16).hex(),
        kept_through={trainer: max(found) for trainer, found in steps.items() if len(found) > KEEP},
        earlier_path=str(folder.resolve()) if steps else "",
    )


def _steps_by_trainer(folder: Place, newest: int = KEEP + 1) -> dict[str, list[int]]:
    folders = {path.name.removeprefix("trainer-"): path for path in trainer_folders(folder)}
    steps = {trainer: committed_steps(path, newest) for trainer, path in (folders | {"1": folder}).items()}
    return {trainer: list(found) for trainer, found in steps.items() if found}


def newest_position(folder: Place) -> Position:
    """The trainer and the step of the experiment's newest checkpoint. Raises CheckpointError."""
    found = [
        (int(trainer), steps[-1]) for trainer, steps in _steps_by_trainer(folder, 1).items() if trainer.isdecimal()
    ]
    return max(found, default=(1, NO_STEP))


def _place_in(folder: Place) -> Place:
    return own_place(folder / RECORD, lambda place: _read(place) is not None)


def _read(file: Place) -> Experiment | None:
    """Fields of later releases are ignored."""
    record = read_record(file) or {}
    with contextlib.suppress(TypeError, AttributeError, ValueError):
        found = Experiment(**{known.name: record[known.name] for known in fields(Experiment) if known.name in record})
        numbers = (found.hash_seed, found.keep, found.keep_best, *found.kept_through.values())
        are_counts = all(type(number) is int and number >= 0 for number in numbers) and found.hash_seed < 1 << 32
        if are_counts and isinstance(found.id, str) and isinstance(found.earlier_path, str) and "keep" in record:
            return replace(found, starts=as_type(record.get("starts", []), tuple[Start, ...]))
    return None


@dataclass(kw_only=True)
class ExperimentRecord:
    """A saver's access to the record, with the options of its launch."""

    folder: Place
    """That of the script's first trainer."""
    keep: int | None
    keep_best: int | None
    hash_seed: int
    start: Start | None = None
    """None on a host that does not know where its launch has begun."""
    known: Experiment | None = None
    """The experiment, once this saver has seen a checkpoint of it."""

    def update(self) -> Experiment:
        """Store the experiment unless the record is up to date, and return it. Raises CheckpointError."""
        folder = self.folder
        stored = stored_in(folder)
        found = stored or self.known or found_in(folder)
        is_new = self.known is None and not _steps_by_trainer(folder)
        if is_new:
            found = replace(found, id=os.urandom(16).hex(), kept_through={}, earlier_path="", starts=())
        if self.start is not None:
            found = replace(found, starts=with_start(found.starts, self.start))
        found = found.chosen(keep=self.keep, keep_best=self.keep_best, hash_seed=self.hash_seed)
        self.known = None if is_new else found
        if found != stored:
            _write(folder, found)
        return found


def _write(folder: Place, experiment: Experiment) -> None:
    content = json.dumps(asdict(experiment)).encode()
    try:
        if isinstance(place := _place_in(folder), Location):
            place.write_bytes(content)
        else:
            Disk().replace_file(place, content)
    except OSError as error:  # A full disk must still be pruned, and the next checkpoint tries again.
        log.info("cannot write the experiment's record: %s", error)
