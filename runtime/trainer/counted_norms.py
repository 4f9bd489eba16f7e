"""Divides the gradient norm among the ranks, so that each element of each gradient is counted exactly once."""

from __future__ import annotations

from collections.abc import Sequence

from holdfast.proto.planning.plan import Plan

from ..layers.state import ModelState
from ..layers.tied_weights import Tie
from ..parallel.grad_norm import assign_norm_ranks


def counted_here(plan: Plan, rank: int, state: ModelState, ties: Sequence[Tie]) -> set[tuple[int, str]]:
    """Return the parameters whose norm `rank` contributes: its ZeRO-1 shards and its share of the others."""
    later = {place for tie in ties for place in tie.places[1:]}  # count a tied weight only once
    parts = state.shards.apart if state.shards is not None else frozenset()
    workers = {layer: plan.workers(layer) for layer in plan.worked(rank)}
    whole = [key for key in state.keys(workers) if key not in later and key not in parts]
    measurers = assign_norm_ranks([(workers[key[0]], state.parameters[key].numel()) for key in whole])
    return {*parts, *(key for key, measurer in zip(whole, measurers, strict=True) if measurer == rank)}
