"""`rollback`: take a stopped experiment back to an earlier checkpoint, or undo that.

    run/step-30  models/step-30   ──▶   run/rolled-back-1/step-30  models/rolled-back-1/step-30

This module decides what moves, and saver/rollback.py moves it. An undo first sets aside whatever has been trained
since, so nothing is ever deleted.
"""

import argparse
import contextlib
import itertools
import os
import re
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Final

from holdfast.proto.lineage import Lineage, Position, Rollback
from holdfast.proto.recovery.skips import parse_steps

from ..remote.location import Place
from ..saver import rollback
from ..saver.damaged import damage_of
from ..saver.experiment import newest_position, stored_in
from ..saver.ownership import Claim, await_free
from ..saver.rollback import Journal, Move
from ..saver.step_selection import folder_of, trainer_folders
from ..saver.store import store_at
from ..universal.accounting import some
from ..universal.disk import explained, place_of
from ..universal.errors import UsageError
from ..universal.own_files import is_taken
from ..universal.retention import committed, committed_steps, entry_names
from .arguments import Parser
from .console import Console
from .export_worker import STEP, Origin

EXAMPLES: Final = """\
  holdfast ckpt rollback run 12000
  holdfast ckpt rollback run 12000 --skip-steps 12340:12360
  holdfast ckpt rollback s3://bucket/run --undo"""
_TRAINER: Final = re.compile(r"trainer-(\d{1,9})\Z")
_DISPUTE: Final = re.compile(r"\.holdfast-differs-(\d{1,9})-\d+\.json\Z")
"""The digests of a step that a recovery has computed differently (runtime/base/recovery/judge.py)."""


def add(parser: Parser) -> None:
    parser.add_argument("path", help="the folder of a stopped job's checkpoints, or its subfolder trainer-N")
    parser.add_argument("step", nargs="?", type=int, help="the step of the checkpoint to continue from")
    parser.add_argument(
        "--skip-steps",
        action="append",
        default=[],
        metavar="A:B",
        help="make later launches pass over these steps, in addition to the ranges of their own option and of earlier "
        "rollbacks; 'none' cancels those of earlier rollbacks",
    )
    parser.add_argument(
        "--undo", action="store_true", help="undo the last rollback; whatever has been trained since is set aside"
    )


def run(arguments: argparse.Namespace, console: Console) -> int:
    if arguments.undo == (arguments.step is not None):
        raise UsageError("pass either the step to go back to, or --undo")
    given = place_of(arguments.path).resolve()
    with explained(given, "listing a folder"):
        if not given.is_dir():
            raise UsageError("no such folder", path=arguments.path)
    later = _TRAINER.match(given.name) if stored_in(given) is None else None
    folder, trainer = (given.parent, int(later[1])) if later else (given, 1)
    with _owned(folder) as check_free, explained(folder, "planning a rollback"):
        was_unfinished = bool(rollback.unfinished(folder))
        rollback.finish(folder)
        store_at(folder).prepare()
        planner = _Planner(folder)
        if not arguments.undo:
            planner.go_back((trainer, arguments.step), ",".join(arguments.skip_steps))
        elif not (was_unfinished and planner.lineage.ends_with_undo):  # Otherwise this command was only repeated.
            planner.undo()
        if planner.kept is not None:
            check_free()  # A job that was starting has claimed the folder only since.
            journal = Journal(tuple(planner.moves), planner.lineage)
            rollback.begin(folder_of(folder, planner.kept[0]), planner.kept[1], journal)
            rollback.finish(folder)
        _report(planner, console)
    return 0


@contextlib.contextmanager
def _owned(folder: Place) -> Iterator[Callable[[], object]]:
    """Refuse a running experiment, and make a job that starts meanwhile wait. Yields a call that checks again."""
    launch = os.urandom(8).hex()
    claim = Claim(folder, launch, "holdfast ckpt rollback", lambda reason: None)
    check = partial(await_free, folder, launch, "the experiment", remedy="stop that job first")
    check()
    try:
        claim.announce_end()
        claim.hold()
        yield check
    finally:
        claim.release()


def _report(planner: _Planner, console: Console) -> None:
    folder = planner.folder
    trainer, step = newest_position(folder)
    skips = planner.lineage.skip_steps().get(str(trainer), "")
    moves = [asdict(move) for move in planner.moves]
    lines = [f"moved {Path(move.base, move.source)} to {Path(move.base, move.target)}" for move in planner.moves]
    skipping = f", and skips {skips}" if skips else ""
    lines.append(f"{folder_of(folder, trainer)}: the job's usual command continues from step {step}{skipping}")
    console.result({"path": str(folder), "trainer": trainer, "step": step, "skip_steps": skips, "moved": moves}, lines)


class _Planner:
    """Collects the moves and the new lineage. It only reads the folder."""

    def __init__(self, folder: Place) -> None:
        experiment = stored_in(folder)
        self.folder = folder
        self.lineage = experiment.lineage if experiment is not None else Lineage()
        self.moves: list[Move] = []
        self.kept: Position | None = None
        """The last position that stays in place, or None if nothing changes."""
        self._is_own: dict[str, Callable[[Place], bool]] = {"": committed}
        """The folders with entries by step, and how to tell this experiment's from the user's."""
        if experiment is not None and isinstance(folder, Path):
            origin = Origin.of(folder)
            self._is_own |= dict.fromkeys(experiment.exports, lambda place: origin.has_exported(Path(str(place))))
        self._number = next(filter(self._is_free, itertools.count(self.lineage.last_number + 1)))

    def go_back(self, position: Position, skip_steps: str) -> None:
        """Plan a rollback. Raises UsageError."""
        trainer, step = position
        there = committed_steps(folder_of(self.folder, trainer))
        if step not in there:
            nearest = sorted(sorted(there, key=lambda other: abs(other - step))[:8])
            advice = f"the nearest are of steps {', '.join(map(str, nearest))}" if there else "it has none at all"
            raise UsageError(f"{folder_of(self.folder, trainer)} has no checkpoint of step {step}: {advice}")
        if any(steps.start <= step for steps in parse_steps(skip_steps)):
            raise UsageError(
                f"--skip-steps {skip_steps} begins before step {step + 1}, the first that is trained again"
            )
        if damage := damage_of(there[step]):
            raise UsageError(f"the checkpoint of step {step} is damaged ({damage}): choose another, or repair it")
        self._set_aside(position)
        last = self.lineage.in_force()[-1:]
        is_repeated = any(one.position == position and one.skip_steps == skip_steps for one in last)
        if self.moves or (skip_steps and not is_repeated):
            self.kept = position
            self.lineage = self.lineage.after(self._entry(position, skip_steps))

    def undo(self) -> None:
        """Plan to undo the last rollback that is in force. Raises UsageError."""
        if not self.lineage.in_force():
            raise UsageError("there is no rollback to undo", path=str(self.folder))
        last = self.lineage.in_force()[-1]
        aside = _aside(last.number)
        if last.left > last.position and newest_position(self.folder / aside) != last.left:
            raise UsageError(f"{self.folder / aside} has lost its checkpoint of step {last.from_step}")
        self.kept = last.position
        self._set_aside(last.position)
        vacated = {(move.base, move.source) for move in self.moves}
        back = [Move(base, f"{aside}/{name}", name) for base, name in self._after(last.position, aside)]
        if taken := [
            str(self._place(move.base) / move.target)
            for move in back
            if (move.base, move.target) not in vacated and is_taken(self._place(move.base) / move.target)
        ]:
            raise UsageError(f"something else is now at {some(taken)}: move it away")
        self.moves += back
        self.lineage = self.lineage.after(replace(self._entry(last.left, ""), undoes=last.number))

    def _entry(self, position: Position, skip_steps: str) -> Rollback:
        from_trainer, from_step = newest_position(self.folder)
        return Rollback(
            number=self._number,
            time=round(time.time(), 3),
            trainer=position[0],
            step=position[1],
            from_trainer=from_trainer,
            from_step=from_step,
            skip_steps=skip_steps,
            starts=self.lineage.starts,
        )

    def _set_aside(self, position: Position) -> None:
        self.moves += [Move(base, name, f"{_aside(self._number)}/{name}") for base, name in self._after(position)]

    def _after(self, position: Position, aside: str = "") -> Iterator[tuple[str, str]]:
        """Yield the base and the relative path of everything that is later than `position`, in place or `aside`."""
        for base, is_own in self._is_own.items():
            root = self._place(base) / aside
            folders = {
                int(found[1]): f"{place.name}/"
                for place in trainer_folders(root)
                if (found := _TRAINER.match(place.name))
            }
            for trainer, prefix in sorted({1: "", **folders}.items()):
                for name in entry_names(root / prefix):
                    found = STEP.match(name)
                    if found and (trainer, int(found[1])) > position and is_own(root / prefix / name):
                        yield base, prefix + name
        for name in entry_names(self.folder / aside):
            if (found := _DISPUTE.match(name)) and int(found[1]) >= position[0]:
                yield "", name

    def _is_free(self, number: int) -> bool:
        return not any(is_taken(self._place(base) / _aside(number)) for base in self._is_own)

    def _place(self, base: str) -> Place:
        return self.folder / base


def _aside(number: int) -> str:
    return f"rolled-back-{number}"
