"""The higher learning rate of layers that were rebuilt from their neighbours.

The learning rate of a rebuilt layer is multiplied only for the duration of optimizer.step():

    scheduler ─▶ group["lr"] ─┬─ pre-step hook: split each group, and use lr * factor for rebuilt parameters
                              ├─ the optimizer's own step
                              └─ post-step hook: restore the groups ─▶ scheduler.step() sees its own values

This works with every scheduler, including those that compute the next rate from the previous one, and the reported
learning rate remains the script's. A boost is recorded per layer, not per rank, so it moves with the layer and all
replicas agree.
"""

import copy
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch import nn

from holdfast.proto.recovery.neighbours import NeighbourOptions

from ..state.optimizer_wrappers import layers_of
from ..state.step_hooks import after_step, before_step


class Boosts:
    """Multiplies the learning rates of rebuilt layers through hooks on their optimizers."""

    def __init__(
        self,
        optimizers: Iterable[torch.optim.Optimizer],
        parameters: Mapping[int, Iterable[torch.Tensor]],
        options: NeighbourOptions,
        committed: Callable[[], int],
    ) -> None:
        """`committed` returns the last step before the one that the optimizer is applying."""
        self.since: dict[int, int] = {}
        """Layer -> the step after which it was last rebuilt."""
        self._layer_of = {id(p): layer for layer, listed in parameters.items() for p in listed}
        self._options = options
        self._committed = committed
        self._original_groups: list[dict[str, Any]] | None = None
        self._rates: list[tuple[dict[str, Any], list[nn.Parameter], Any, float]] = []
        """During a step, each boosted group with its own parameters, its own rate and the factor."""
        innermost = [layers_of(optimizer)[-1] for optimizer in optimizers]  # A wrapper need not support hooks.
        self.handles = [before_step(optimizer, self._before) for optimizer in innermost]
        self.handles += [after_step(optimizer, self._after) for optimizer in innermost]

    def exempt(self, tied: Iterable[nn.Parameter]) -> None:
        """Never boost these parameters, because all copies of a tied weight must receive the same update."""
        for parameter in tied:
            self._layer_of.pop(id(parameter), None)

    def factor(self, layer: int) -> float:
        """Return the learning-rate multiplier of `layer` in the next step."""
        since = self.since.get(layer)
        return 1.0 if since is None else self._options.factor(self._committed() - since)

    def _before(self, optimizer: torch.optim.Optimizer, args: object, kwargs: object) -> None:
        factors = {layer: factor for layer in self.since if (factor := self.factor(layer)) != 1.0}
        if not factors:
            return
        self._original_groups = optimizer.param_groups
        self._rates = []
        optimizer.param_groups = [part for group in self._original_groups for part in self._parts(group, factors)]

    def _parts(self, group: dict[str, Any], factors: Mapping[int, float]) -> list[dict[str, Any]]:
        """Split a group into one group per factor. The first is the group itself, so that its counters advance."""
        by_factor: dict[float, list[nn.Parameter]] = {}
        for parameter in group["params"]:
            factor = factors.get(self._layer_of.get(id(parameter), -1), 1.0)
            by_factor.setdefault(factor, []).append(parameter)
        if by_factor.keys() <= {1.0} or group.get("lr") is None:
            return [group]
        # What an optimizer derives from the rate must stay equal for all copies of a tied weight, which has no boost.
        first, *others = sorted(by_factor, key=lambda factor: factor != 1.0)
        parts = [{**_copied(group), "params": by_factor[factor], "lr": group["lr"] * factor} for factor in others]
        self._rates.append((group, group["params"], group["lr"], first))
        group.update(params=by_factor[first], lr=group["lr"] * first)
        return [group, *parts]

    def _after(self, optimizer: torch.optim.Optimizer, args: object, kwargs: object) -> None:
        if self._original_groups is None:
            return
        for group, parameters, rate, factor in self._rates:
            group["params"] = parameters
            group["lr"] = rate if group["lr"] == rate * factor else group["lr"] / factor  # the optimizer may adapt it
        optimizer.param_groups = self._original_groups
        self._original_groups = None


def _copied(group: Mapping[str, Any]) -> dict[str, Any]:
    """Copy a group's settings, so that a counter that is changed in place advances only once in a step."""
    settings = {key: value for key, value in group.items() if key != "params"}
    return {k: copy.deepcopy(v) if isinstance(v, (torch.Tensor, list, dict)) else v for k, v in settings.items()}
