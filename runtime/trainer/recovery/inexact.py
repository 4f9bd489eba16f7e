"""State for inexact recovery: the first inexact step, gradient norms, and learning-rate boosts of rebuilt layers.

The learning rate of a rebuilt layer is multiplied only for the duration of optimizer.step():

    scheduler ─▶ group["lr"] ─┬─ pre-step hook: split each group, and use lr * factor for rebuilt parameters
                              ├─ the optimizer's own step
                              └─ post-step hook: restore the groups ─▶ scheduler.step() sees its own values

This works with every scheduler, including those that compute the next rate from the previous one, and the reported
learning rate remains the script's. A boost is recorded per layer, not per rank, so it moves with the layer and all
replicas agree. Gradient norms need no extra messages, because they are computed for the barrier anyway. restore.py
rebuilds the layers.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch import nn

from holdfast.proto.recovery.choice import RECENT_STEPS
from holdfast.proto.recovery.fallback import Mode
from holdfast.proto.recovery.neighbours import NeighbourOptions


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
        if optimizer is not None:
            optimizer.register_step_pre_hook(self._before)
            optimizer.register_step_post_hook(self._after)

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
        optimizer.param_groups = [part for group in self._original_groups for part in self._parts(group, factors)]

    def _parts(self, group: dict[str, Any], factors: Mapping[int, float]) -> list[dict[str, Any]]:
        """Split a group into one group per factor. Changes that the optimizer makes to their settings are discarded."""
        by_factor: dict[float, list[nn.Parameter]] = {}
        for parameter in group["params"]:
            factor = factors.get(self._layer_of.get(id(parameter), -1), 1.0)
            by_factor.setdefault(factor, []).append(parameter)
        return [
            {**group, "params": listed, "lr": group["lr"] * factor if factor != 1.0 else group["lr"]}
            for factor, listed in by_factor.items()
        ]

    def _after(self, optimizer: torch.optim.Optimizer, args: object, kwargs: object) -> None:
        if self._original_groups is not None:
            optimizer.param_groups, self._original_groups = self._original_groups, None


class Lossy:
    """Records when a run became inexact, and the gradient norms needed to rebuild other ranks. Main thread only."""

    def __init__(self, mode: Mode, boosts: Boosts, *, clipped: bool) -> None:
        """`clipped` selects the norms after gradient clipping."""
        self.mode: Mode = mode
        self.boosts = boosts
        self.norms: dict[int, float] = {}
        """Norm of each hosted layer's latest gradient."""
        self.recent: deque[float] = deque(maxlen=RECENT_STEPS)
        """The finite losses of the latest steps."""
        self.since = 0
        """First step that was not exact, or 0 if all steps were exact."""
        self._clipped = clipped
        self._raw: dict[int, float] = {}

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
        for (layer, _), norm in norms.items():
            squares.setdefault(layer, []).append(norm**2)
        self._raw = {layer: math.sqrt(math.fsum(listed)) for layer, listed in squares.items()}

    def applied(self, mean: float, final: float, loss: float = math.nan) -> None:
        """Record a commit. The gradients were multiplied by `final`; `mean` is that factor without clipping."""
        if math.isfinite(loss):
            self.recent.append(loss)
        scale = final if self._clipped else mean
        if all(map(math.isfinite, self._raw.values())):
            self.norms = {layer: norm * scale for layer, norm in self._raw.items()}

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
