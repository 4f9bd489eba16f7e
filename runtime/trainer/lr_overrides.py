"""What a script sets in the optimizer's groups by hand: `group["lr"] = rate(step.number)`, before `step.run()`.

    captured after step 4 ──▶ set for step 5 ──▶ step 5 begins with it ──▶ captured after step 5
         └── a recovery begins here, on every rank: what was set for a step is set again when that step is redone

A process that replaces another one sets it itself: its loop begins with the step that comes next. What is set behind
`step.run()` it would miss, so that is refused; so is a change of what is trained.

A rank whose layers have changed redoes steps for which its loop has set another optimizer. So ranks tell each other
what was set, by the names of parameters. For those of a lost rank counts what was set for groups with the very same
settings; if there are none the step is not exact. Main thread only.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from holdfast.proto.errors import ConfigError
from holdfast.proto.ids import NO_STEP

from ..layers.state import ModelState
from .resume_checks import Group

Settings = list[dict[str, Any]]
KEPT_STEPS: Final = 1 << 16
"""So many steps may lie between a checkpoint and a failure that leaves nothing else."""
PARTING_STEPS: Final = 4
"""A planned change redoes one step, or with ZeRO-1 a few."""
_PLAIN = (bool, int, float, str, tuple)


@dataclass(frozen=True, slots=True)
class _Record:
    """What was set in one optimizer."""

    names: Sequence[Sequence[str]]
    """Of each group's parameters."""
    made: dict[int, Settings] = field(default_factory=dict)
    """Step -> what was changed in each group; empty if nothing was."""


class Adjustments:
    """See the module's docstring."""

    def __init__(self) -> None:
        self.newest = NO_STEP
        """The last committed step for which anything was set here: part of the state."""
        self._reached = 0  # the step that the loop is at
        self._records: list[_Record] = []

    def watch(self, state: ModelState) -> None:
        """This is what the rank trains from now on."""
        self._groups: Sequence[dict[str, Any]] = state.optimizer.param_groups if state.optimizer is not None else ()
        weights = [weight for module in state.modules.values() for weight in module.parameters()]
        self._trained = [weight for weight in weights if weight.requires_grad]
        self._frozen = [weight for weight in weights if not weight.requires_grad]
        self._records = [
            one for one in self._records if max(one.made, default=-KEPT_STEPS) > self._reached - KEPT_STEPS
        ]
        self._records.append(_Record([group["names"] for group in state.groups()]))
        self._made = self._records[-1].made
        self._captured = self._settings()

    def _settings(self) -> Settings:
        return [{key: value for key, value in group.items() if type(value) in _PLAIN} for group in self._groups]

    def _changed(self) -> Settings:
        return [
            {key: value for key, value in now.items() if value is not old.get(key) and value != old.get(key)}
            for now, old in zip(self._settings(), self._captured, strict=True)
        ]

    def tell(self, step: int) -> list[Any]:
        """What was set here for the steps after `step`, as plain values."""
        again = range(step + 1, self._reached + 1)
        found = [[one.names, {at: one.made[at] for at in again if at in one.made}] for one in self._records]
        return [one for one in found if one[1]]

    def parting(self) -> str:
        """What tell() gives of the last steps, as JSON; empty if this script sets nothing."""
        sets = self.newest != NO_STEP or any(self._made.get(self._reached, ()))
        return json.dumps(self.tell(self._reached - PARTING_STEPS)) if sets else ""

    def agree(self, step: int, told: Iterable[Any], groups: Iterable[Group]) -> str:
        """Take what is to be set when the steps after `step` are redone; in words if some is not known, else empty.

        `told`: what all ranks tell; `groups`: those of all ranks, as they are after `step`.
        """
        records, unknown = list(told), ""
        kind = {name: json.dumps(settings, sort_keys=True) for settings, names in groups for name in names}
        for at in [at for at in range(step + 1, self._reached + 1) if at not in self._made]:
            known = {
                name: json.dumps(made[str(at)][index] if made[str(at)] else {}, sort_keys=True)
                for of_groups, made in records
                if str(at) in made
                for index, names in enumerate(of_groups)
                for name in names
            }
            self._made[at] = []
            if {*known.values()} <= {"{}"} and self.newest < step:
                continue  # no sign that this script sets anything
            for names in self._records[-1].names:
                values = _set_for(names, known, kind)
                self._made[at].append(values or {})
                if values is None and not unknown:
                    unknown = f"what the loop set in the optimizer for {names[0]} in step {at} went with its rank"
        return unknown

    def applied(self, step: int) -> None:
        """`step` is committed."""
        self.newest = step if any(self._made.get(step, ())) else self.newest
        self.captured()

    def captured(self) -> None:
        """The groups are those of a committed state."""
        self._captured = self._settings()

    def take_back(self) -> None:
        """Be as captured."""
        self._put(self._captured)

    def _put(self, settings: Settings) -> None:
        for group, values in zip(self._groups, settings, strict=True):
            group.update(values)

    def made_for(self, step: int) -> None:
        """The script runs `step` now, with what it has set. Raises ConfigError if it trains something else."""
        same = len(self._groups) == len(self._captured) and all(p.requires_grad for p in self._trained)
        if not same or any(p.requires_grad for p in self._frozen):
            raise ConfigError(
                "requires_grad was changed after the Trainer was made, which had decided by then what is trained: end "
                "the loop there, and make another Trainer for the steps that follow"
            )
        self._made.pop(step - KEPT_STEPS, None)
        self._reached, self._made[step] = step, changed if any(changed := self._changed()) else []
        if self._made[step]:
            self.take_back()

    def begin(self, step: int) -> None:
        """`step` begins, or begins again."""
        self._put(self._made.get(step, []) or [{} for _ in self._groups])

    def check_behind(self) -> None:
        """The loop's body has ended. Raises ConfigError if it has set something behind `step.run()`."""
        if names := sorted({name for values in self._changed() for name in values}):
            raise ConfigError(
                f"the optimizer's {', '.join(names)} was set behind step.run(), where a process that replaces this one "
                "does not come by: set it before step.run(), from the step's number, or give a scheduler"
            )


def _set_for(names: Sequence[str], known: Mapping[str, str], kind: Mapping[str, str]) -> dict[str, Any] | None:
    """What was set for a group with these parameters; None if that cannot be told.

    `known`: parameter -> what was set for its group, and `kind`: -> that group's settings before, both as JSON.
    """
    if not names:
        return {}
    found = {known[name] for name in names if name in known}
    found = found or {values for name, values in known.items() if kind.get(name) == kind[names[0]]}
    if len(found) != 1:
        return None
    return {key: tuple(value) if isinstance(value, list) else value for key, value in json.loads(found.pop()).items()}
