"""What the integration and the two forms of the Trainer's loop need from each other.

split_loop.py    from transformers 5.3 on, an epoch and the end of training are methods
inline_loop.py   before that, one method holds the entire loop
"""

from collections.abc import Callable
from typing import Any, Protocol

import torch


class Loop(Protocol):
    """Calls LoopEvents, and moves the Trainer to the restored batch."""

    @property
    def loss(self) -> torch.Tensor:
        """The sum of the losses since the last log entry."""

    @loss.setter
    def loss(self, value: torch.Tensor) -> None: ...

    skipped_batches: int
    """The batches of this epoch that the Trainer does not count, because its own checkpoint had used them."""


class LoopEvents(Protocol):
    """The integration's decisions, which do not depend on the form of the loop."""

    def begin(self) -> None:
        """Restore the state. Only the first call has an effect."""

    def has_finished(self, epoch: int, *, first_epoch: int, batches: int) -> bool:
        """Whether nothing of this epoch is left. `first_epoch` is that of the script's own checkpoint."""

    def pass_over(self, epoch: int) -> None:
        """Call after on_epoch_begin of an epoch that has finished."""

    def enter(self, epoch: int, batches: int) -> None:
        """Call after on_epoch_begin of any other epoch."""

    def before_summary(self) -> None:
        """Call before the Trainer computes the result of train(). It matters only if no epoch was entered."""

    def keeps_last_weights(self) -> bool:
        """Whether log_summary() must be called before the best model is loaded."""

    def log_summary(self, log: Callable[..., None], metrics: dict[str, Any], *rest: Any, **more: Any) -> None:
        """Call in place of `log` for the result of train()."""
