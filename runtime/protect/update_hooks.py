"""Observes the updates of a script's optimizers, each of which must wait for the snapshot's copy."""

from collections.abc import Callable, Iterable

from torch.optim import Optimizer

from ..base.state.optimizer_wrappers import layers_of
from ..base.state.step_hooks import after_step, before_step
from .state.script_state import ScriptState


class UpdateHooks:
    """Create it before any other optimizer hook that may change the state, so that it runs first."""

    def __init__(self, state: ScriptState, objects: Iterable[object]) -> None:
        self.before_update: Callable[[object], None] = lambda _: None
        """Gets the optimizer, if that is known."""
        self.after_update: Callable[[], None] = lambda: None
        layers = [layer for value in objects if isinstance(value, Optimizer) for layer in layers_of(value)]
        # An optimizer wrapper may have no hooks, or never call them.
        hookable = [layer for layer in layers if "_optimizer_step_pre_hooks" in vars(layer)]
        self.handles = [before_step(layer, self._on_step) for layer in hookable]
        self.post_handles = [after_step(layer, lambda *_: self.after_update()) for layer in hookable]
        self.handles += state.hook_updates(self._on_step)

    def _on_step(self, optimizer: object = None, *_: object) -> None:
        self.before_update(optimizer)
