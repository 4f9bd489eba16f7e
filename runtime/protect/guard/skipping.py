"""Skips the update of a step in a script's own loop.

Optimizers leave a parameter without a gradient unchanged, so the gradients are hidden for the length of
`optimizer.step()`, and are zero afterwards. What that call counts, creates or writes regardless is undone
(optimizer_undo.py, optimizer_writes.py). Buffers that the step made non-finite are put back. All else in the step runs
as usual, including schedulers and the data loader.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import ExitStack, nullcontext
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch.utils.hooks import RemovableHandle

from ...base.guard.finite import is_faulty, is_watched
from ...base.state.dtensor import local_of
from ...base.state.optimizer import is_torchs
from ...base.state.optimizer_wrappers import layers_of
from ...base.state.step_hooks import after_step, before_step
from ..state.adapters import parameters_of
from ..state.script_state import ScriptState

if TYPE_CHECKING:
    from .optimizer_writes import WriteLog

Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class Skipper:
    """Skips the same updates on all ranks. It registers no hooks until there may be one to skip."""

    def __init__(self, state: ScriptState, *, by_gradients: bool) -> None:
        """`by_gradients` is for jobs that cannot redo a step: all ranks check their gradients before each update."""
        self._state, self._by_gradients = state, by_gradients
        self._steps: Collection[int] = ()
        self._hooked = self._skipped = False
        self._omits = False
        self._hidden: list[tuple[torch.Tensor, torch.Tensor]] = []
        self._logging = ExitStack()
        self._stand_in: torch.Tensor | None = None  # The gradient for an optimizer that raises without any.
        self._pre_hooks: list[RemovableHandle] = []
        self._calls: list[ExitStack] = []  # One for each running step(). A subclass's may call its base's.
        self._statistics: dict[str, torch.Tensor] = {}  # As of the last update.

    def skip(self, steps: Collection[int]) -> None:
        """Skip the updates of these steps, counted from 1."""
        self._steps, self._hidden = steps, []
        if steps or self._by_gradients:
            self._hook()

    def omit(self, omits: bool) -> None:
        """Begin or cease to skip every update, whatever its step."""
        self._omits = omits
        if omits:
            self._hook()

    def _hook(self) -> None:
        if not self._hooked:
            self._hooked = True
            layers = {id(layer): layer for layer in (*self._state.objects.wrappers, *self._state.optimizers)}
            for optimizer in (layer for layer in layers.values() if "_optimizer_step_pre_hooks" in vars(layer)):
                self._pre_hooks.append(before_step(optimizer, self._before))
                _move(after_step(optimizer, self._undo), last=False)
                after_step(optimizer, self._after)

    @property
    def is_idle(self) -> bool:
        """Whether no update has ever had to be skipped."""
        return not (self._hooked or self._skipped)

    @property
    def has_skipped(self) -> bool:
        """Whether an update has been skipped since the last call of committed()."""
        return self._skipped

    def committed(self, *, updated: bool, overflowed: bool = False) -> None:
        """Call at the start and before each commit, to repair the buffers and remember them for a later step."""
        self._calls.clear()  # A call that has raised has not run its post hooks.
        self._logging.close()
        for handle in self._pre_hooks:
            _move(handle, last=True)
        skipped, self._skipped = self._skipped or overflowed, self._skipped and not updated
        if not updated or not (self._by_gradients or (self._steps and self._state.step < max(self._steps))):
            return
        buffers = [entry for entry in self._state.entries() if entry.state == "buffer" and is_watched(entry)]
        for entry in buffers if skipped or self._state.step + 1 in self._steps else ():
            if entry.name in self._statistics and is_faulty(entry):
                entry.tensor.copy_(self._statistics[entry.name])
        self._statistics = {entry.name: entry.tensor.clone() for entry in buffers}

    def _before(self, optimizer: torch.optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments:
        """`args` begins with the optimizer. With a closure, the gradients exist only once that has run."""
        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
        undo = ExitStack()
        is_foreign = not self._calls and not all(map(_ignores_hidden, layers_of(optimizer)))
        self._calls.append(undo)
        if not callable(closure):
            if self._hide_if_due(optimizer, undo) and is_foreign:
                self._log_writes(optimizer, undo)
                self._feed_if_needed(optimizer)
            return args, kwargs
        writes = self._log_writes(optimizer, undo) if is_foreign and self._is_due() else None

        def then_hide() -> Any:
            nonlocal writes
            with nullcontext() if writes is None else writes.paused():
                loss = closure()
            if self._hide_if_due(optimizer, undo) and is_foreign:
                writes = writes or self._log_writes(optimizer, undo)
                self._feed_if_needed(optimizer)
            return loss

        if "closure" in kwargs:
            return args, kwargs | {"closure": then_hide}
        return (args[0], then_hide, *args[2:]), kwargs

    def _is_due(self) -> bool:
        return self._omits or self._state.step + 1 in self._steps

    def _hide_if_due(self, optimizer: torch.optim.Optimizer, undo: ExitStack) -> bool:
        parameters = parameters_of(optimizer)
        if not (self._is_due() or (self._by_gradients and _any_nonfinite(parameters))):
            return False
        self._skipped = True
        for parameter in parameters:
            if parameter.grad is not None and parameter.grad is not self._stand_in:
                self._hidden.append((parameter, parameter.grad))
                parameter.grad = None
        self._restore_at_exit(optimizer, undo)
        return True

    def _restore_at_exit(self, optimizer: torch.optim.Optimizer, undo: ExitStack) -> None:
        from .optimizer_undo import restore_at_exit

        restore_at_exit(optimizer, self._state.others.values(), undo)

    def _log_writes(self, optimizer: torch.optim.Optimizer, undo: ExitStack) -> WriteLog:
        from .optimizer_undo import tensors_of
        from .optimizer_writes import WriteLog

        writes = WriteLog(tensors_of(optimizer), undo.enter_context(ExitStack()))
        self._logging.enter_context(writes)
        undo.callback(self._logging.close)
        return writes

    def _feed_if_needed(self, optimizer: torch.optim.Optimizer) -> None:
        """Try step() without its hooks. If it needs a gradient, give it one for its smallest parameter."""
        depth = len(self._calls)
        try:
            with ExitStack() as undo:
                self._restore_at_exit(optimizer, undo)
                getattr(type(optimizer).step, "__wrapped__", lambda _: None)(optimizer)
        except Exception:  # Any other cause is raised again by the real call.
            del self._calls[depth:]
            if self._hidden:
                parameter, _ = min(self._hidden, key=lambda pair: pair[0].numel())
                parameter.grad = torch.ones_like(parameter)
                self._stand_in = parameter.grad

    def _undo(self, *_: Any) -> None:
        if self._calls:
            self._calls.pop().close()

    def _after(self, *_: Any) -> None:
        while self._hidden and not self._calls:
            parameter, gradient = self._hidden.pop()
            parameter.grad = gradient.detach().zero_()


def _ignores_hidden(optimizer: torch.optim.Optimizer) -> bool:
    """Whether it is known to leave alone a parameter that has no gradient."""
    return is_torchs(optimizer) or type(optimizer).__module__.startswith(("torch.distributed.", "accelerate."))


def _move(handle: RemovableHandle, *, last: bool) -> None:
    """Keep a hook next to the update. The script's hooks may change a setting before it, and change it back after."""
    hooks = handle.hooks_dict_ref()
    if hooks is not None and handle.id in hooks:
        hooks.move_to_end(handle.id, last=last)


def _any_nonfinite(parameters: list[torch.Tensor]) -> bool:
    """Whether any rank has a non-finite gradient for these parameters. Collective."""
    found = torch.zeros((), device=local_of(parameters[0]).device)
    for gradient in (local_of(one.grad) for one in parameters if one.grad is not None):
        values = gradient.coalesce().values() if gradient.is_sparse else gradient
        found += (~values.isfinite().all()).to(found.device)
    if dist.is_initialized():
        dist.all_reduce(found)
    return bool(found)
