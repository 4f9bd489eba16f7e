"""Activation checkpointing of one block, whose recomputation sees the seed and the attributes of its forward.

Invariant: `checkpoint_activations` changes no result. The model's own checkpoint updates buffers twice, as in PyTorch.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from ...base.torch_compat import checkpoint_region, saving_through
from ..layers.attributes import copied_attributes
from .partial_forward import version


def with_recomputation(
    forward: Callable[..., Any],
    modules: Sequence[nn.Module],
    seed: Callable[[], None],
    counters: Callable[[], Mapping[str, torch.Tensor]],
    *,
    wanted: bool,
) -> Callable[..., Any]:
    """Wrap the `forward` of a block of these `modules` in a checkpoint, if that is `wanted` or the model has one."""
    # The model's own activation checkpoint would recompute the block without seeding it. The block therefore gets a
    # seeded inner checkpoint, which leaves the model's checkpoint nothing to recompute.
    nested = checkpoint_region() is not None

    def recomputed(*given: Any, **named: Any) -> Any:
        same_again = partial(_seeded, partial(forward, **named), seed)
        contexts = partial(recomputation_contexts, modules, counters, keeps_buffers=not nested)
        with saving_through(torch.Tensor.detach, _unchanged) if nested else nullcontext():
            return checkpoint(same_again, *given, use_reentrant=False, preserve_rng_state=False, context_fn=contexts)

    return recomputed if (nested or wanted) and torch.is_grad_enabled() else forward


def _seeded(forward: Callable[..., Any], seed: Callable[[], None], *args: Any) -> Any:
    seed()
    return forward(*args)


def recomputation_contexts(
    modules: Sequence[nn.Module],
    counters: Callable[[], Mapping[str, torch.Tensor]] = dict,
    *,
    keeps_buffers: bool = True,
) -> tuple[Any, Any]:
    """Give a recomputation the module attributes of its original forward, which later microbatches may have changed."""
    seen = copied_attributes(modules)

    @contextmanager
    def as_in_forward() -> Iterator[None]:
        now = [(holder, dict(vars(holder))) for holder, _ in seen]
        with _buffers_unchanged(modules, counters().values()) if keeps_buffers else nullcontext():
            try:
                _set_attributes(seen)
                yield
            finally:
                _set_attributes(now)

    return nullcontext(), as_in_forward()


@contextmanager
def _buffers_unchanged(modules: Sequence[nn.Module], counters: Iterable[torch.Tensor]) -> Iterator[None]:
    """Take back the changes of buffers and counters. Batch norm updates its statistics without a new version."""
    tables = [(module, dict(module._buffers)) for module in modules if module._buffers]
    unversioned = dict.fromkeys(counters, False)
    for module, buffers in tables:
        plain = (buffer for buffer in buffers.values() if type(buffer) is torch.Tensor)
        unversioned |= dict.fromkeys(plain, "track_running_stats" in vars(module))
    before = [(tensor, version(tensor), tensor.detach().clone()) for tensor in unversioned]
    try:
        yield
    finally:
        for module, buffers in tables:
            module._buffers.update(buffers)
        for tensor, old_version, value in before:
            if (unversioned[tensor] or version(tensor) != old_version) and tensor.shape == value.shape:
                tensor.data.copy_(value)


def _set_attributes(attributes: Iterable[tuple[object, Mapping[str, Any]]]) -> None:
    for holder, values in attributes:
        vars(holder).clear()
        vars(holder).update(values)


def _unchanged(tensor: torch.Tensor) -> torch.Tensor:
    return tensor
