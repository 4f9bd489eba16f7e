"""State for inexact recovery: the first inexact step, gradient norms, and learning-rate boosts of rebuilt layers.

The learning rate of a rebuilt layer is multiplied only for the duration of optimizer.step():

    scheduler ─▶ group["lr"] ─┬─ pre-step hook: split each group, and use lr * factor for rebuilt parameters
                              ├─ the optimizer's own step
                              └─ post-step hook: restore the groups ─▶ scheduler.step() sees its own values

This works with every scheduler, including those that compute the next rate from the previous one, and the reported
learning rate remains the script's. A boost is recorded per layer, not per rank, so it moves with the layer and all
replicas agree. Gradient norms need no extra messages, because they are computed for the barrier anyway. rebuild.py
rebuilds the layers.
"""

from __future__ import annotations

import copy
import math
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

import torch
from torch import nn

from holdfast.proto.recovery.choice import RECENT_STEPS
from holdfast.proto.recovery.fallback import Mode
from holdfast.proto.recovery.neighbours import NeighbourOptions

from ...base.state.optimizer_wrappers import layers_of
from ..layers.optimizers import members_of
from ..layers.state import OUTSIDE, Key, ModelState, name_in_block
from ..parameters.slicing import slicing_of
from .progress import initial_settings


class Boosts:
    """Multiplies the learning rates of rebuilt layers through hooks on one optimizer."""

    def __init__(
        self,
        optimizer: torch.optim.Optimizer | None,
        parameters: Mapping[int, Iterable[nn.Parameter]],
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
        for member in members_of(optimizer):
            innermost = layers_of(member)[-1]  # A wrapper need not support hooks.
            innermost.register_step_pre_hook(self._before)
            innermost.register_step_post_hook(self._after)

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


def parts_of(state: ModelState, key: Key) -> int:
    """Return over how many ranks a parameter's final gradient is divided."""
    slicing = slicing_of(state.parameters[key])
    parts = slicing.slices // slicing.count if slicing else 1
    if state.shards is not None and key in state.shards.apart:
        parts *= len(state.shards.cuts[key].holders)
    return parts


class Lossy:
    """Records when a run became inexact, and the gradient norms needed to rebuild other ranks. Main thread only."""

    def __init__(self, mode: Mode, boosts: Boosts, *, clipped: bool, extras: Collection[Key] = ()) -> None:
        """`clipped` selects the norms after gradient clipping. They omit `extras`, which are not in a layer's block."""
        self.mode: Mode = mode
        self.boosts = boosts
        self.norms: dict[int, float] = {}
        """Norm of each hosted layer's latest gradient. A layer that a step skips keeps its norm."""
        self.recent: deque[float] = deque(maxlen=RECENT_STEPS)
        """The finite losses of the latest steps."""
        self.since = 0
        """First step that was not exact, or 0 if all steps were exact."""
        self._clipped = clipped
        self._extras = extras
        self._raw: dict[int, float] = {}
        self.initial: dict[str, Any] = {}
        """The groups and the scheduler as the script has created them."""

    @staticmethod
    def of(state: ModelState, mode: Mode, options: NeighbourOptions, committed: Callable[[], int]) -> Lossy:
        """Start the record of a state that has just been built. For `committed`, see Boosts."""
        trained = {layer: [state.trained[key] for key in state.keys([layer])] for layer in state.modules}
        boosts = Boosts(state.optimizer, trained, options, committed)
        extras = {key for key in state.parameters if name_in_block(state.modules[key[0]], key[1]).startswith(OUTSIDE)}
        lossy = Lossy(mode, boosts, clipped=options.clip == "after", extras=extras)
        if lossy.allowed:
            lossy.initial = initial_settings(state.groups(), state.scheduler)
            state.note_created_state()
        return lossy

    @property
    def allowed(self) -> bool:
        """Whether this job may resume without a snapshot of its last step."""
        return self.mode != "exact"

    def began(self, step: int) -> None:
        """Mark the run as inexact from `step` on, unless it already is from an earlier step."""
        self.since = min(self.since or step, step)

    def measured(self, norms: Mapping[tuple[int, str], float]) -> None:
        """Record the unscaled norms of this rank's final gradients, which are passed per parameter."""
        squares: dict[int, list[float]] = {}
        for key, norm in norms.items():
            if key not in self._extras:
                squares.setdefault(key[0], []).append(norm**2)
        self._raw = {layer: math.sqrt(math.fsum(listed)) for layer, listed in squares.items()}

    def applied(self, mean: float, final: float, loss: float = math.nan) -> None:
        """Record a commit. The gradients were multiplied by `final`; `mean` is that factor without clipping."""
        if math.isfinite(loss):
            self.recent.append(loss)
        scale = final if self._clipped else mean
        if all(map(math.isfinite, self._raw.values())):
            self.norms |= {layer: norm * scale for layer, norm in self._raw.items()}

    def metadata(self) -> dict[str, Any]:
        """Return the snapshot metadata, which is empty while the run is exact."""
        if not self.since and not self.boosts.since:
            return {}
        return {"lossy": {"since": self.since, "rebuilt": {str(u): s for u, s in sorted(self.boosts.since.items())}}}

    def load(self, metadata: Mapping[str, Any]) -> None:
        """Load the output of metadata()."""
        lossy = metadata.get("lossy", {"since": 0, "rebuilt": {}})
        self.since, self.norms = int(lossy["since"]), {}
        self.recent.clear()
        self.boosts.since = {int(layer): int(step) for layer, step in lossy["rebuilt"].items()}
