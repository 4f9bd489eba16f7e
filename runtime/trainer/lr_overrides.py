"""Tracks optimizer settings that the script overrides before `step.run()`: `group["lr"] = rate(step.number)`.

    snapshot after step 4 ──▶ override for step 5 ──▶ step 5 runs with it ──▶ snapshot after step 5
         └── a recovery resumes here on every rank, and reapplies each step's overrides when it repeats that step

A replacement process applies the overrides itself, because its loop starts at the next step. It would miss an override
made after `step.run()`, so that is rejected, as is a change to `requires_grad`.

After a repartition, a rank may repeat steps whose overrides it applied to a different optimizer. Ranks therefore
exchange their overrides by parameter name. The parameters of a lost rank take the overrides of groups with identical
settings; if there is no such group, the step is not exact.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, Final

from holdfast.proto.errors import ConfigError
from holdfast.proto.ids import NO_STEP

from .gradient_hooks import GradientHooks
from .layers.state import ModelState

GroupSettings = tuple[Mapping[str, Any], Sequence[str]]
"""The settings of an optimizer's parameter group, and the names of its parameters."""

Settings = list[dict[str, Any]]
KEPT_STEPS: Final = 1 << 16
"""Steps of history to retain: the largest supported distance between a failure and the checkpoint that it resumes from.
"""
PARTING_STEPS: Final = 4
"""Steps of history that a departing rank passes on. A planned repartition repeats one step, or a few with ZeRO-1."""
_PLAIN = (bool, int, float, str, tuple)


@dataclass(frozen=True, slots=True)
class _Record:
    """The overrides applied to one optimizer."""

    names: Sequence[Sequence[str]]
    """The parameter names of each group."""
    made: dict[int, Settings] = field(default_factory=dict)
    """Step -> the changed settings of each group; empty if nothing changed."""


class OptimizerOverrides:
    """Records the script's overrides and reapplies them in repeated steps. Main thread only."""

    def __init__(self) -> None:
        self.newest = NO_STEP
        """The last committed step that had an override on this rank. It is included in snapshots."""
        self._reached = 0  # the loop's current step
        self._records: list[_Record] = []
        self._gradient_hooks = GradientHooks()

    def watch(self, state: ModelState) -> None:
        """Start tracking the optimizer and parameters of `state`."""
        weights = [weight for module in state.modules.values() for weight in module.parameters()]
        self._state = state
        self._gradient_hooks.check(state)
        self._frozen = [weight for weight in weights if not weight.requires_grad]
        self._records = [
            one for one in self._records if max(one.made, default=-KEPT_STEPS) > self._reached - KEPT_STEPS
        ]
        self._records.append(_Record([group["names"] for group in state.groups()]))
        self._made = self._records[-1].made
        self._captured = self._settings()

    @property
    def _groups(self) -> Sequence[dict[str, Any]]:
        """The optimizer's load_state_dict() replaces its groups."""
        return self._state.optimizer.param_groups if self._state.optimizer is not None else ()

    def _settings(self) -> Settings:
        return [{key: value for key, value in group.items() if type(value) in _PLAIN} for group in self._groups]

    def _changed(self) -> Settings:
        return [
            {key: value for key, value in now.items() if value is not old.get(key) and value != old.get(key)}
            for now, old in zip(self._settings(), self._captured, strict=True)
        ]

    def report(self, step: int) -> list[Any]:
        """Return this rank's overrides for the steps after `step`, as JSON-compatible values."""
        again = range(step + 1, self._reached + 1)
        found = [[one.names, {at: one.made[at] for at in again if at in one.made}] for one in self._records]
        return [one for one in found if one[1]]

    def parting(self) -> str:
        """Return the overrides of the last few steps as JSON; empty if the script overrides nothing."""
        sets = self.newest != NO_STEP or any(self._made.get(self._reached, ()))
        return json.dumps(self.report(self._reached - PARTING_STEPS)) if sets else ""

    def agree(self, step: int, reports: Iterable[Any], groups: Iterable[GroupSettings]) -> str:
        """Work out the overrides for repeating the steps after `step`.

        Args:
            reports: The results of report() on all ranks.
            groups: The parameter groups of all ranks after `step`.

        Returns:
            A message if an override is unknown, otherwise an empty string.
        """
        records, unknown = list(reports), ""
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
                continue  # there is no sign that the script overrides anything
            for names in self._records[-1].names:
                values = _set_for(names, known, kind)
                self._made[at].append(values or {})
                if values is None and not unknown:
                    unknown = f"the loop's optimizer settings for {names[0]} in step {at} were lost with its rank"
        return unknown

    def applied(self, step: int) -> None:
        """Record that `step` was committed."""
        self.newest = step if any(self._made.get(step, ())) else self.newest
        self.captured()

    def captured(self) -> None:
        """Use the current settings as the baseline. They must belong to a committed state."""
        self._captured = self._settings()

    def take_back(self) -> None:
        """Reset the settings to the baseline."""
        self._put(self._captured)

    def _put(self, settings: Settings) -> None:
        for group, values in zip(self._groups, settings, strict=True):
            group.update(values)

    def record_for(self, step: int) -> None:
        """Record the overrides when the script runs `step`. Raises ConfigError if the trainable parameters changed."""
        is_trained = attrgetter("requires_grad")
        same = len(self._groups) == len(self._captured) and all(map(is_trained, self._state.parameters.values()))
        if not same or any(map(is_trained, self._frozen)):
            raise ConfigError(
                "requires_grad was changed after the Trainer was created, but its trainable parameters are fixed: end "
                "the loop there, and create another Trainer for the remaining steps"
            )
        self._gradient_hooks.check(self._state)
        self._made.pop(step - KEPT_STEPS, None)
        self._reached, self._made[step] = step, changed if any(changed := self._changed()) else []
        if self._made[step]:
            self.take_back()

    def begin(self, step: int) -> None:
        """Apply the overrides of `step`, each time that it starts."""
        self._put(self._made.get(step, []) or [{} for _ in self._groups])

    def check_after_run(self) -> None:
        """Check at the end of the loop body that nothing was overridden after `step.run()`. Raises ConfigError."""
        if names := sorted({name for values in self._changed() for name in values}):
            raise ConfigError(
                f"the optimizer's {', '.join(names)} was set after step.run(), which a replacement process would miss: "
                "set it before step.run() from the step's number, or pass a scheduler"
            )


def _set_for(names: Sequence[str], known: Mapping[str, str], kind: Mapping[str, str]) -> dict[str, Any] | None:
    """Return the overrides for a group with these parameter names, or None if they cannot be determined.

    `known` maps a parameter to its group's overrides, and `kind` to its group's earlier settings, both as JSON.
    """
    if not names:
        return {}
    found = {known[name] for name in names if name in known}
    found = found or {values for name, values in known.items() if kind.get(name) == kind[names[0]]}
    if len(found) != 1:
        return None
    return {key: tuple(value) if isinstance(value, list) else value for key, value in json.loads(found.pop()).items()}
