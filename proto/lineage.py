"""Decides what a launch takes from its experiment's past, so that a scheduler can repeat any command. No I/O.

    first launch     --resume first --resume-map data=none     starts from `first`, with the map; a Start is recorded
    later launches   the same command                          continue from the folder's own newest checkpoint

Invariant: every checkpoint in the folder that is later than a recorded Start descends from it.
"""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Final

from . import env

Position = tuple[int, int]
"""The number of one of the script's trainers, and its step."""
_OF_DATA: Final = ("data=none", "data=saved")
"""A run may need these pairs of --resume-map again, so each launch gets them. The ranks recognize a repeated one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Start:
    """A launch's options that apply once, and where it has begun."""

    given: str = ""
    """The path in --resume as it was typed. Empty for `latest`, and for the job's own folder."""
    place: str = ""
    """The same as an absolute path."""
    choices: tuple[str, ...] = ()
    """The NAME=KEY pairs of --resume-map."""
    checkpoint: str = ""
    trainer: int = 1
    step: int = -1

    @property
    def position(self) -> Position:
        return self.trainer, self.step

    def names_same(self, other: Start) -> bool:
        """Whether both have one path in --resume. Either form counts, because folders are moved and mounted."""
        return bool(self.given) and (self.given == other.given or self.place == other.place)


@dataclass(frozen=True, slots=True, kw_only=True)
class Rollback:
    """One run of `holdfast ckpt rollback`, which has made `position` the newest checkpoint in place of `left`."""

    number: int
    time: float
    trainer: int
    step: int
    from_trainer: int
    from_step: int
    skip_steps: str = ""
    undoes: int = 0
    """For --undo, the number of the rollback that it has undone."""
    starts: tuple[Start, ...] = ()
    """Those of the history that it has left."""

    @property
    def position(self) -> Position:
        return self.trainer, self.step

    @property
    def left(self) -> Position:
        return self.from_trainer, self.from_step

    def event(self) -> dict[str, object]:
        """Its entry in the event log."""
        names = ("number", "trainer", "step", "from_trainer", "from_step", "skip_steps", "undoes")
        return {"event": "rolled_back", **{name: getattr(self, name) for name in names}}


@dataclass(frozen=True, slots=True, kw_only=True)
class Course:
    """What the ranks of a launch need to know about it."""

    named: str = ""
    """The path in --resume, if the launch starts from it instead of from a descendant."""
    has_parent: bool = False
    """Whether it starts from a descendant."""
    resume_map: str = ""
    """The pairs of --resume-map that no earlier launch has applied."""
    rollback: int = 0
    """The number of the last rollback that is in force, or 0."""
    has_left_history: bool = False
    """Whether the script's own checkpoints may be of a parent, or of steps that were set aside."""
    skip_steps: dict[str, str] = field(default_factory=dict)
    """By trainer, the ranges that rollbacks have asked to skip."""
    news: list[dict[str, object]] = field(default_factory=list)
    """The events of the rollbacks since the last launch."""

    def skips_of(self, trainer: int) -> str:
        """The ranges of one trainer, as --skip-steps takes them."""
        return self.skip_steps.get(str(trainer), "")

    def environment(self) -> dict[str, str]:
        """The variables that pass it to a rank. Scripts may read the first two."""
        variables = {env.RESUME_NAMED: "1" if self.named else "", env.RESUME_MAP: self.resume_map}
        return {name: value for name, value in variables.items() if value} | {env.COURSE: json.dumps(asdict(self))}


def course_in(environment: Mapping[str, str]) -> Course:
    """The course of a process with this environment."""
    return Course(**json.loads(environment.get(env.COURSE, "{}")))


@dataclass(frozen=True, slots=True, kw_only=True)
class Lineage:
    """How an experiment has come to its checkpoints."""

    starts: tuple[Start, ...] = ()
    rollbacks: tuple[Rollback, ...] = ()
    launched: int = 0
    """How many of the rollbacks a launch has followed."""

    @property
    def last_number(self) -> int:
        return self.rollbacks[-1].number if self.rollbacks else 0

    @property
    def ends_with_undo(self) -> bool:
        return bool(self.rollbacks and self.rollbacks[-1].undoes)

    def ancestor_of(self, asked: Start, newest: Position) -> Start | None:
        """The start from the path that `asked` names, if the folder's `newest` checkpoint descends from one.

        One that a rollback has gone back over counts too, or the usual command would undo that rollback.
        """
        found = [start for start in self.starts if start.position < newest]
        found += [start for back in self.in_force() for start in back.starts if start.position > back.position]
        return next(filter(asked.names_same, found), None)

    def course_of(self, asked: Start) -> Course:
        """The course of a launch that begins at `asked.position`. A path that is new here gets all its choices."""
        has_parent = self.ancestor_of(asked, asked.position) is not None
        is_named = bool(asked.given) and not has_parent
        applied = {choice for start in self.starts if start.position < asked.position for choice in start.choices}
        applied -= {*_OF_DATA}
        return Course(
            named=asked.place if is_named else "",
            has_parent=has_parent,
            resume_map=",".join(choice for choice in asked.choices if is_named or choice not in applied),
            rollback=max((rollback.number for rollback in self.in_force()), default=0),
            has_left_history=has_parent or bool(self.in_force()) or self._has_trained_aside(),
            skip_steps=self.skip_steps(),
            news=[rollback.event() for rollback in self.news()],
        )

    def _has_trained_aside(self) -> bool:
        positions = {rollback.number: rollback.position for rollback in self.rollbacks}
        return any(undo.undoes and undo.left != positions.get(undo.undoes) for undo in self.rollbacks)

    def with_start(self, start: Start) -> Lineage:
        """The lineage after a launch. The starts at or after its position have left no checkpoint."""
        earlier = tuple(other for other in self.starts if other.position < start.position)
        course = self.course_of(start)
        applies_choice = any(choice not in ("", *_OF_DATA) for choice in course.resume_map.split(","))
        return replace(self, starts=(*earlier, start) if course.named or applies_choice else earlier)

    def after(self, rollback: Rollback) -> Lineage:
        """The lineage after a rollback or an undo."""
        starts = next((other.starts for other in self.rollbacks if other.number == rollback.undoes), self.starts)
        return replace(self, starts=starts, rollbacks=(*self.rollbacks, rollback))

    def in_force(self) -> list[Rollback]:
        """The rollbacks that have not been undone, oldest first."""
        undone = {rollback.undoes for rollback in self.rollbacks}
        return [rollback for rollback in self.rollbacks if not rollback.undoes and rollback.number not in undone]

    def skip_steps(self) -> dict[str, str]:
        """By trainer, the ranges of all rollbacks in force, as --skip-steps takes them."""
        ranges: dict[str, list[str]] = {}
        for rollback in self.in_force():
            found = ranges.setdefault(str(rollback.trainer), [])
            if rollback.skip_steps == "none":
                found.clear()
            elif rollback.skip_steps:
                found += rollback.skip_steps.split(",")
        return {trainer: ",".join(dict.fromkeys(found)) for trainer, found in ranges.items() if found}

    def news(self) -> list[Rollback]:
        """The rollbacks since the last launch, without those that were undone at once."""
        fresh = self.rollbacks[self.launched :]
        cancelled = {rollback.number for rollback in fresh} & {rollback.undoes for rollback in fresh}
        return [rollback for rollback in fresh if not {rollback.number, rollback.undoes} & cancelled]
