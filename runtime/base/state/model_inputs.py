"""Observes the next call of each model, with hooks that remove themselves.

Compiled code is compiled again when the hooks of a module that it calls change. All observers of a model therefore
share one hook, which stays until the model is called outside compiled code, or until the last observer is closed.
"""

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle


class ModelInputs:
    """Passes `(args, kwargs)` of each model's next call to `observe`. Calls inside compiled code are not seen."""

    def __init__(self, models: Iterable[Any], observe: Callable[[Any], None]) -> None:
        self._hooks: list[_Hook] = []
        for model in models:
            if isinstance(model, torch.nn.Module) and not isinstance(model, torch.jit.ScriptModule):
                hook = _hook_of(model)
                hook.observers[self] = observe
                self._hooks.append(hook)

    def close(self) -> None:
        """Stop observing the models that have not been called."""
        for hook in self._hooks:
            hook.observers.pop(self, None)
            if not hook.observers and hook.handle is not None:
                hook.handle.remove()


class _Hook:
    def __init__(self) -> None:
        self.observers: dict[ModelInputs, Callable[[Any], None]] = {}
        self.handle: RemovableHandle | None = None

    def __call__(self, module: torch.nn.Module, *inputs: Any) -> None:
        if not torch.compiler.is_compiling() and self.handle is not None:
            self.handle.remove()
            while self.observers:
                self.observers.popitem()[1](inputs)

    def __reduce__(self) -> tuple[Any, ...]:
        """A model that is copied or pickled while the hook is registered gets a hook that does nothing."""
        return _Hook, ()


def _hook_of(model: torch.nn.Module) -> _Hook:
    for hook in model._forward_pre_hooks.values():
        if isinstance(hook, _Hook) and hook.handle is not None:
            return hook
    hook = _Hook()
    hook.handle = model.register_forward_pre_hook(hook, prepend=True, with_kwargs=True)
    return hook
