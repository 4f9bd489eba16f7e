"""Moves the checkpoints and model folders of a rollback, so that a kill leaves all of it or none.

    write the journal ──▶ make each move, and strike it from the journal ──▶ record, latest ──▶ remove the journal

Writing the journal is the commit point. Its name hides the later steps from every reader (universal/retention.py), and
the next launch or rollback finishes it. Invariants: the caller owns the folder, an interrupted move can be repeated,
and nothing is deleted before its copy is complete.
"""

import json
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from holdfast.proto.inputs.typed import as_type
from holdfast.proto.lineage import Lineage

from ..remote.location import Location, Place
from ..universal.disk import Disk, explained
from ..universal.errors import CorruptError
from ..universal.folder_moves import move_resumably
from ..universal.model import safe_path
from ..universal.own_files import read_record, write_record
from ..universal.retention import (
    POINTER,
    ROLLBACK,
    ROLLBACK_PREFIX,
    entry_names,
    newest_step,
    own_pointer,
    write_latest,
)
from .damaged import move_objects
from .experiment import found_in, store, stored_in
from .step_selection import trainer_folders


@dataclass(frozen=True, slots=True)
class Move:
    """A file or folder, by its paths below `base`. That is absolute, or else relative to the experiment's folder."""

    base: str
    source: str
    target: str


@dataclass(frozen=True, slots=True)
class Journal:
    """What is left to do."""

    moves: tuple[Move, ...]
    lineage: Lineage
    """The experiment's afterwards."""


def begin(trainer_folder: Place, step: int, journal: Journal) -> None:
    """Commit a rollback that retains this trainer's checkpoints up to `step`. Raises CheckpointError."""
    with explained(trainer_folder, "beginning a rollback"):
        _write(trainer_folder / f"{ROLLBACK_PREFIX}{step}", journal)


def unfinished(folder: Place) -> list[Place]:
    """The journals in an experiment's folder. Raises CheckpointError."""
    places = (folder, *trainer_folders(folder))
    return [place / name for place in places for name in entry_names(place) if ROLLBACK.match(name)]


def finish(folder: Place) -> None:
    """Complete the rollback that has begun in an experiment's folder, if there is one. Raises CheckpointError."""
    for file in unfinished(folder):
        with explained(folder, "completing a rollback"):
            journal = _read(file)
            while journal.moves:
                _make(journal.moves[0], folder)
                journal = replace(journal, moves=journal.moves[1:])
                _write(file, journal)  # A later move may put something else at the source.
            store(folder, replace(stored_in(folder) or found_in(folder), lineage=journal.lineage))
            _update_pointers(folder)
            file.unlink()
            _update_pointers(folder)  # The journal has hidden the steps that an undo brings back.


def _update_pointers(folder: Place) -> None:
    for place in (folder, *trainer_folders(folder)):
        if (newest := newest_step(place)) is not None:
            write_latest(place, newest.name)
        elif own_pointer(place):
            (place / POINTER).unlink()


def _write(file: Place, journal: Journal) -> None:
    write_record(file, json.dumps(asdict(journal)).encode())


def _read(file: Place) -> Journal:
    try:
        journal = as_type(read_record(file), Journal)
    except ValueError as error:
        raise CorruptError("the journal of a rollback is damaged", file=str(file), reason=str(error)) from None
    if not all(safe_path(move.source) and safe_path(move.target) for move in journal.moves):
        raise CorruptError("the journal of a rollback has a path that leaves its folder", file=str(file))
    return journal


def _make(move: Move, folder: Place) -> None:
    if isinstance(folder, Location):
        move_objects(folder / move.source, folder / move.target)
    else:
        base = folder / Path(move.base)
        move_resumably(base / move.source, base / move.target, Disk())
