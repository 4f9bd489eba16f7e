"""Activation checkpointing of one block, whose recomputation sees the seed and the attributes of its forward."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from ...base.torch_compat import checkpoint_region, saving_through


def with_recomputation(
    forward: Callable[..., Any], modules: Sequence[nn.Module], seed: Callable[[], None], *, wanted: bool
) -> Callable[..., Any]:
    """Wrap the `forward` of a block of these `modules` in a checkpoint, if that is `wanted` or the model has one."""
    # The model's own activation checkpoint would recompute the block without seeding it. The block therefore gets a
    # seeded inner checkpoint, which leaves the model's checkpoint nothing to recompute.
    nested = checkpoint_region() is not None

    def recomputed(*given: Any, **named: Any) -> Any:
        same_again = partial(_seeded, partial(forward, **named), seed)
        contexts = partial(_recomputation_contexts, modules)
        with saving_through(torch.Tensor.detach, _unchanged) if nested else nullcontext():
            return checkpoint(same_again, *given, use_reentrant=False, preserve_rng_state=False, context_fn=contexts)

    return recomputed if (nested or wanted) and torch.is_grad_enabled() else forward


def _seeded(forward: Callable[..., Any], seed: Callable[[], None], *args: Any) -> Any:
    seed()
    return forward(*args)


def _recomputation_contexts(modules: Sequence[nn.Module]) -> tuple[Any, Any]:
    """Give a recomputation the module attributes of its original forward, which later microbatches may have changed."""
    seen = [dict(vars(module)) for module in modules]

    @contextmanager
    def as_in_forward() -> Iterator[None]:
        now = [dict(vars(module)) for module in modules]
        try:
            _set_attributes(modules, seen)
            yield
        finally:
            _set_attributes(modules, now)

    return nullcontext(), as_in_forward()


def _set_attributes(modules: Sequence[nn.Module], attributes: Sequence[Mapping[str, Any]]) -> None:
    for module, values in zip(modules, attributes, strict=True):
        vars(module).clear()
        vars(module).update(values)


def _unchanged(tensor: torch.Tensor) -> torch.Tensor:
    return tensor
