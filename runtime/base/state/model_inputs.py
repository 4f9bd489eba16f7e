"""Observes the next call of each model, with hooks that remove themselves."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle


class ModelInputs:
    """Passes `(args, kwargs)` of each model's next call to `observe`. Calls inside compiled code are not seen."""

    def __init__(self, models: Iterable[Any], observe: Callable[[Any], None]) -> None:
        self._handles: list[RemovableHandle] = []
        for model in models:
            if isinstance(model, torch.nn.Module) and not isinstance(model, torch.jit.ScriptModule):
                hook = _Hook(observe)
                hook.handle = model.register_forward_pre_hook(hook, prepend=True, with_kwargs=True)
                self._handles.append(hook.handle)

    def close(self) -> None:
        """Remove the hooks that have not been called."""
        for handle in self._handles:
            handle.remove()


class _Hook:
    def __init__(self, observe: Callable[[Any], None] | None = None) -> None:
        self._observe = observe
        self.handle: RemovableHandle | None = None

    def __call__(self, module: torch.nn.Module, *inputs: Any) -> None:
        if not torch.compiler.is_compiling() and self._observe is not None and self.handle is not None:
            self.handle.remove()
            self._observe(inputs)

    def __reduce__(self) -> tuple[Any, ...]:
        """A model that is copied or pickled while the hook is registered gets a hook that does nothing."""
        return _Hook, ()
