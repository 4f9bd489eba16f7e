"""DDP gradient buckets that depend only on the model, not on how long the process has run.

DistributedDataParallel starts with a single bucket and rebuilds its buckets once, after the first step of a process.
With three or more ranks the order of additions depends on the buckets, so a process that resumes at step 9 would sum
that step differently from one that started at step 0. This module triggers the rebuild before the first step, with the
parameters in reverse order of registration, which approximates the order of the backward pass. The buckets have the
sizes that the user configured, and torch does not rebuild them again.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import torch
from torch._C._distributed_c10d import BuiltinCommHookType, ProcessGroup
from torch.nn.parallel import DistributedDataParallel

from holdfast.proto.errors import ConfigError

from . import differences


def fix_buckets(wrapper: DistributedDataParallel) -> None:
    """Give `wrapper` its final buckets. Collective: all ranks of its process group must call it."""
    ddp: Any = wrapper
    if ddp._use_python_reducer or ddp._delay_all_reduce_all_params:
        return  # These modes have no buckets.
    if ddp.find_unused_parameters and not ddp.static_graph:
        return  # The initial buckets already have the configured size, and torch never rebuilds them.
    if any(not isinstance(state, (type(None), ProcessGroup)) for _, state in ddp._comm_hooks):
        # A hook stores its state per bucket, also in checkpoints, and PowerSGD on gloo hangs with several buckets.
        _keep_buckets(ddp)
        differences.note("DDP keeps its initial gradient bucket, because its communication hook has state")
        return
    if ddp.process_group.size() > 2:
        differences.note("DDP's gradient buckets are fixed, so three or more ranks add gradients in another order")
    if not (ddp.static_graph and ddp._static_graph_delay_allreduce_enqueued):
        _replace_reducer(ddp)
        return

    # A new reducer has to record the static graph again, which torch cannot do under no_sync().
    def before_forward(*inputs: Any, **named: Any) -> Any:
        if torch.is_grad_enabled() and ddp.require_backward_grad_sync:
            del ddp._pre_forward
            _replace_reducer(ddp)
        return DistributedDataParallel._pre_forward(ddp, *inputs, **named)

    ddp._pre_forward = torch.compiler.disable(before_forward)


class _NoRebuild:
    """A reducer that never rebuilds its buckets."""

    def __init__(self, reducer: Any) -> None:
        self._reducer = reducer

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reducer, name)

    def _rebuild_buckets(self) -> bool:
        return False


def _keep_buckets(ddp: Any) -> None:
    """Stop DDP from rebuilding its buckets.

    torch's C++ code accepts only the real reducer, so it is swapped out only for the duration of `_pre_forward`.
    """
    reducer, begin = ddp.reducer, ddp._pre_forward

    def before_forward(*inputs: Any, **named: Any) -> Any:
        ddp.reducer = _NoRebuild(reducer)
        try:
            return begin(*inputs, **named)
        finally:
            ddp.reducer = reducer

    ddp._pre_forward = before_forward


def _replace_reducer(ddp: Any) -> None:
    """Give DDP its final buckets now, with the parameters in reverse order. Collective.

    A reducer can be forced to rebuild only in the order of its parameter list, so a new one gets the reversed list.
    """
    logged = ddp._get_ddp_logging_data()
    # Listing the parameters also lists the buffers again, but DDP must keep broadcasting the same ones.
    buffers = ddp.modules_buffers, ddp.named_module_buffers
    with _original_requires_grad(ddp):
        parameters, sparse = (values[::-1] for values in ddp._build_params_for_reducer())
        names = ddp._build_debug_param_to_name_mapping(parameters)
        ddp._remove_autograd_hooks()
        ddp.reducer = ddp.logger = None  # Free the old buckets before the new ones are allocated.
        ddp._ddp_init_helper(parameters, sparse, names, ddp.static_graph)
    ddp.modules_buffers, ddp.named_module_buffers = buffers
    _copy_settings(ddp, logged.get("comm_hook", ""))
    ddp.reducer._push_all_rebuilt_params()
    ddp._has_rebuilt_buckets = ddp.reducer._rebuild_buckets()


@contextmanager
def _original_requires_grad(ddp: Any) -> Iterator[None]:
    """Set requires_grad as it was when the model was wrapped, because that decides which gradients DDP reduces."""
    parameters = list(ddp.module.parameters())
    flags = [parameter.requires_grad for parameter in parameters]
    reduced = _reduced_parameters(ddp)
    for parameter in parameters:
        parameter.requires_grad_(parameter in reduced)
    try:
        yield
    finally:
        for parameter, flag in zip(parameters, flags, strict=True):
            parameter.requires_grad_(flag)


def _reduced_parameters(ddp: Any) -> set[torch.Tensor]:
    """The parameters whose gradients the current reducer reduces."""
    count = len(ddp.reducer.get_backward_stats())  # One entry per parameter.
    if count == len(everything := set(ddp.module.parameters())):
        return everything
    with suppress(RuntimeError):  # torch cannot list the buckets if one of them is sparse.
        return {one for bucket in ddp.reducer._get_zeros_like_grad_buckets() for one in bucket.parameters()}
    trainable = set(ddp._build_params_for_reducer()[0])
    if count != len(trainable):
        raise ConfigError(
            "cannot fix the gradient buckets of a model with sparse gradients: requires_grad changed between "
            "DistributedDataParallel(model) and protect(); change it before the former or after the latter"
        )
    return trainable


def _copy_settings(ddp: Any, hook_name: str) -> None:
    """Repeat on the new reducer what DDP had configured on the old one after constructing it."""
    if ddp.static_graph:
        ddp._static_graph_delay_allreduce_enqueued = False
        ddp.reducer._set_static_graph()
        ddp.logger._set_static_graph()
    hooks, ddp._comm_hooks = ddp._comm_hooks, []
    for hook, state in hooks:
        ddp.register_comm_hook(state, hook)
    for builtin in BuiltinCommHookType.__members__.values():
        if hook_name == str(builtin):
            ddp._register_builtin_comm_hook(builtin)
    if ddp.mixed_precision is not None:
        ddp.reducer._set_mixed_precision_param_dtype(ddp.mixed_precision.param_dtype)
    if ddp._lazy_init_ran and any(hasattr(one, "_in_backward_optimizers") for one in ddp._module_parameters):
        ddp.reducer._set_optimizer_in_backward()
