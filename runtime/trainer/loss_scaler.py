"""Loss scaling for fp16. The job has one scale, which every rank updates from the same inputs.

A dynamic scale doubles after `growth_interval` finite steps. It halves after a step with non-finite gradients, which is
skipped (Micikevicius et al., Mixed Precision Training, 2018; the constants are those of torch.amp.GradScaler). It is
always a power of two, so scaling and unscaling are exact.
"""

import math
from typing import Literal


class LossScaler:
    """A fixed or dynamic loss scale. It holds no tensors."""

    def __init__(self, scale: float | Literal["dynamic"] | None, growth_interval: int = 2000) -> None:
        self.dynamic = scale == "dynamic"
        self.scale = 65536.0 if scale == "dynamic" else float(scale or 1.0)
        self.growth_interval = growth_interval
        self.finite_steps = 0
        self._of_mean = True
        """False for a dynamic scale that release 0.6.0 or earlier has found, which applied to the losses' sum."""

    def scale_for(self, divisor: float) -> float:
        """The scale of a step whose losses are divided by `divisor`."""
        return self.scale if self._of_mean else self.scale * 2.0 ** math.floor(math.log2(divisor))

    def update(self, finite: bool, divisor: float = 1.0) -> None:
        """Update the scale after a step, depending on whether its gradients were finite."""
        if not self.dynamic:
            return
        self.scale = self.scale_for(divisor)
        self._of_mean = True
        if not finite:
            self.scale, self.finite_steps = self.scale / 2.0, 0
            return
        self.finite_steps += 1
        if self.finite_steps == self.growth_interval:
            self.scale, self.finite_steps = self.scale * 2.0, 0

    def state_dict(self) -> dict[str, float | int]:
        """Return the state to snapshot."""
        return {"scale": self.scale, "finite_steps": self.finite_steps, "of_mean": self._of_mean}

    def load_state_dict(self, state: dict[str, float | int]) -> None:
        """Restore the output of state_dict()."""
        self.scale, self.finite_steps = float(state["scale"]), int(state["finite_steps"])
        self._of_mean = bool(state.get("of_mean")) or not self.dynamic
