"""Decides what a launch takes from its experiment's past, so that a scheduler can repeat any command. No I/O.

    first launch     --resume first --resume-map data=none     starts from `first`, with the map; a Start is recorded
    later launches   the same command                          continue from the folder's own newest checkpoint

Invariant: every checkpoint in the folder that is later than a recorded Start descends from it.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass

from . import env

Position = tuple[int, int]
"""The number of one of the script's trainers, and its step."""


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
class Course:
    """What the ranks of a launch are told about it."""

    named: str = ""
    """The path in --resume, if the launch starts from it instead of from a descendant."""
    has_parent: bool = False
    """Whether it starts from a descendant."""
    resume_map: str = ""
    """The pairs of --resume-map that no earlier launch has applied."""

    def encoded(self) -> str:
        """The value of HOLDFAST_COURSE."""
        return json.dumps(asdict(self))

    def environment(self) -> dict[str, str]:
        """The variables that pass it to a rank. Scripts may read the first two."""
        variables = {env.RESUME_NAMED: "1" if self.named else "", env.RESUME_MAP: self.resume_map}
        return {name: value for name, value in variables.items() if value} | {env.COURSE: self.encoded()}


def course_in(environment: Mapping[str, str]) -> Course:
    """The course of a process with this environment."""
    return Course(**json.loads(environment.get(env.COURSE, "{}")))


def ancestor_of(asked: Start, starts: Sequence[Start], newest: Position) -> Start | None:
    """The start from the path that `asked` names, if the folder's `newest` checkpoint descends from one."""
    return next((start for start in starts if start.position < newest and asked.names_same(start)), None)


def course_of(asked: Start, starts: Sequence[Start]) -> Course:
    """The course of a launch that begins at `asked.position`. A path that is new to the folder gets all its choices."""
    has_parent = ancestor_of(asked, starts, asked.position) is not None
    if asked.given and not has_parent:
        return Course(named=asked.place, resume_map=",".join(asked.choices))
    applied = {choice for start in starts if start.position < asked.position for choice in start.choices}
    left = [choice for choice in asked.choices if choice not in applied]
    return Course(has_parent=has_parent, resume_map=",".join(left))


def with_start(starts: Sequence[Start], start: Start) -> tuple[Start, ...]:
    """The starts after this launch. Those at or after its position have left no checkpoint."""
    earlier = tuple(other for other in starts if other.position < start.position)
    course = course_of(start, earlier)
    return (*earlier, start) if course.named or course.resume_map else earlier
