"""Checks in the first steps after a foreign checkpoint that the script counts as the resume has assumed.

An optimizer's count or a scheduler's position is the number of steps only if it advances once in each step. No file
shows that: the loop may accumulate gradients, or step its scheduler once in an epoch. Nor does a file show whether the
loop sets its own learning rate.
"""

from typing import Final

import torch

from holdfast.ckpt.scheduler_state import position_of
from holdfast.ckpt.step_evidence import ADVICE, epoch_conflict
from holdfast.proto.errors import ConfigError

from ..base.recovery.restorable import Assumptions
from ..base.state.optimizer import local_optimizer
from ..base.state.script import scheduler_part
from .state.script_state import ScriptState

_STEPS: Final = 3
"""Enough for a count that advances in every second step to fall behind by two."""


class RateCheck:
    """Observes whether the loop sets the learning rates that no scheduler explains. Create it after each restore."""

    def __init__(self, state: ScriptState, assumed: Assumptions) -> None:
        self._state = state
        self._refusals = assumed.rates
        self._objects = {number: state.param_groups[number]["lr"] for number in assumed.rates}
        self._values = {number: float(rate) for number, rate in self._objects.items()}

    def updated(self) -> None:
        """Call at the end of the first step with an update. Raises ConfigError if the loop has not set a rate."""
        for number, refusal in self._refusals.items():
            rate = self._state.param_groups[number]["lr"]
            # A loop may assign an equal number, or fill a tensor in place.
            if rate is self._objects[number] and float(rate) == self._values[number]:
                raise ConfigError(refusal)


class ResumeCheck:
    """Compares the counts of a script's optimizers and schedulers with its steps. Create it after the restore."""

    def __init__(self, state: ScriptState, assumed: Assumptions) -> None:
        self._state = state
        self._assumed = assumed
        self._until = state.step + _STEPS
        self._scales = self._loss_scales()
        counts = self._updates() | self._positions()
        self._witnesses = [name for name, count in counts.items() if count == state.step]
        self._witnesses = [name for name in self._witnesses if name not in assumed.per_step]

    def committing(self, *, has_loader: bool, within_body: bool = False) -> None:
        """Call at the end of each step. Raises ConfigError if the step contradicts an assumption.

        After a commit `within_body` of the loop, a scheduler may still step.
        """
        step = self._state.step + 1
        if step > self._until:
            return
        if not has_loader and (conflict := epoch_conflict(self._assumed.step, 0)):
            raise ConfigError(conflict)
        if any(now < before for now, before in zip(self._loss_scales(), self._scales, strict=True)):
            self._until = 0  # An overflow has skipped an update.
            return
        saved = self._assumed.step
        on_time = {name for name, count in self._updates().items() if count == step}
        on_time |= {name for name, at in self._positions().items() if at in (step - within_body, step)}
        cleanup = ". Remove any checkpoint that this job has saved" * (step > saved.step + 1)
        if saved.is_confirmed and self._witnesses and on_time.isdisjoint(self._witnesses):
            raise ConfigError(
                f"--resume took step {saved.step} from {saved.source}, but {self._witnesses[0]} does not step once in "
                f"each step of this loop. The checkpoint has {saved.counters}. {ADVICE}: in run.batches() each batch "
                f"is a step, also with gradient accumulation{cleanup}"
            )
        if late := [name for name in self._assumed.per_step if name not in on_time]:
            raise ConfigError(
                f"the checkpoint has no state for {late[0]}, which does not step once in each step of this loop. Pass "
                f"--resume-map {late[0]}=N if it has stepped N times, or {late[0]}=none to restart it at the saved "
                f"rate{cleanup}"
            )

    def _updates(self) -> dict[str, int]:
        found = {}
        for name, optimizer in self._state.objects.optimizers.items():
            states = [state for state in local_optimizer(optimizer).state.values() if isinstance(state, dict)]
            found[name] = max((int(state.get("step", 0)) for state in states), default=0)
        return found

    def _positions(self) -> dict[str, int]:
        others = self._state.others
        return {name: position_of(scheduler_part(others[name].state_dict())) or 0 for name in self._assumed.schedulers}

    def _loss_scales(self) -> list[float]:
        return [other.get_scale() for other in self._state.others.values() if isinstance(other, torch.amp.GradScaler)]
