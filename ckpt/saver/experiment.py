"""The record of the experiment in a checkpoint folder: its identity, hash seed, retention, lineage and failures.

The record moves with the folder. Only the saver that leads, or a rollback, writes it, by one rename or request.
Invariants:

* a folder without checkpoints begins a new experiment, whatever record is left in it;
* a default deletes nothing that an earlier launch may have been told to keep, also if its record is lost.
"""

import contextlib
import json
import logging
import os
from collections.abc import Callable, Mapping
from dataclasses import asdict, astuple, dataclass, field, fields, replace
from pathlib import Path
from typing import Final

from holdfast.proto.ids import NO_STEP
from holdfast.proto.inputs.limits import COUNT, InputError
from holdfast.proto.inputs.typed import as_type
from holdfast.proto.lineage import Lineage, Position, Start
from holdfast.proto.recovery.interval import History

from ..remote.location import Place
from ..universal.disk import explained
from ..universal.own_files import own_place, read_record, write_record
from .interval import parse_interval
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
    keep_every: str = "0"
    """The last --checkpoint-keep-every."""
    kept_through: Mapping[str, int] = field(default_factory=dict)
    """By trainer, the newest of the checkpoints that an unknown retention has kept. A given `keep` ends this."""
    earlier_path: str = ""
    """Where the folder was when it had checkpoints and no record. Its model folders of that time name only this."""
    lineage: Lineage = field(default_factory=Lineage)
    exports: tuple[str, ...] = ()
    """Each --export-dir so far. One inside the folder is relative to it."""
    history: History = field(default_factory=History)

    def chosen(self, *, keep: int | None, keep_best: int | None, keep_every: str | None, hash_seed: int) -> Experiment:
        """The experiment after a launch with these options, of which None means that one was not given."""
        found = replace(self, hash_seed=self.hash_seed or hash_seed, keep_every=keep_every or self.keep_every)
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
    with contextlib.suppress(TypeError, AttributeError, ValueError, InputError):
        found = Experiment(**{known.name: record[known.name] for known in fields(Experiment) if known.name in record})
        numbers = (found.hash_seed, found.keep, found.keep_best, *found.kept_through.values())
        are_counts = all(type(number) is int and number >= 0 for number in numbers) and found.hash_seed < 1 << 32
        if are_counts and isinstance(found.id, str) and isinstance(found.earlier_path, str) and "keep" in record:
            parse_interval(as_type(found.keep_every, str))
            exports = as_type(record.get("exports", []), tuple[str, ...])
            lineage = as_type(record.get("lineage", {}), Lineage)
            return replace(found, lineage=lineage, exports=exports, history=_history_in(record.get("history")))
    return None


def _history_in(value: object) -> History:
    """A damaged history counts as none, because it only affects the intervals."""
    with contextlib.suppress(ValueError):
        found = as_type(value, History)
        if all(0 <= number < COUNT for tally in (found.current, found.earlier) for number in astuple(tally)):
            return found
    return History()


@dataclass(kw_only=True)
class ExperimentRecord:
    """A saver's access to the record, with the options of its launch."""

    folder: Place
    """That of the script's first trainer."""
    keep: int | None
    keep_best: int | None
    hash_seed: int
    keep_every: str | None = None
    start: Start | None = None
    """None on a host that does not know where its launch has begun."""
    exports: Path | None = None
    history: Callable[[History], History] | None = None
    """Adds this launch's failures to the stored ones."""
    known: Experiment | None = None
    """The experiment, once this saver has seen a checkpoint of it."""

    def update(self) -> Experiment:
        """Store the experiment unless the record is up to date, and return it. Raises CheckpointError."""
        folder = self.folder
        stored = stored_in(folder)
        found = stored or self.known or found_in(folder)
        is_new = self.known is None and not _steps_by_trainer(folder)
        if is_new:
            found = replace(found, id=os.urandom(16).hex(), kept_through={}, earlier_path="", lineage=Lineage())
        lineage = found.lineage if self.start is None else found.lineage.with_start(self.start)
        found = replace(found, lineage=replace(lineage, launched=len(lineage.rollbacks)))
        if self.exports is not None:
            found = replace(found, exports=tuple(dict.fromkeys((*found.exports, _relative(self.exports, folder)))))
        if self.history is not None:
            found = replace(found, history=self.history(found.history))
        found = found.chosen(
            keep=self.keep, keep_best=self.keep_best, keep_every=self.keep_every, hash_seed=self.hash_seed
        )
        self.known = None if is_new else found
        if found != stored:
            try:
                store(folder, found)
            except OSError as error:  # A full disk must still be pruned, and the next checkpoint tries again.
                log.info("cannot write the experiment's record: %s", error)
        return found


def store(folder: Place, experiment: Experiment) -> None:
    """Write the record. Raises OSError."""
    write_record(_place_in(folder), json.dumps(asdict(experiment)).encode())


def _relative(path: Path, folder: Place) -> str:
    real = path.resolve()
    base = str(folder.resolve())
    return str(real.relative_to(base) if real.is_relative_to(base) else real)
