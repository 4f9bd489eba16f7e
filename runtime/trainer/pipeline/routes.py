"""The sets of ranks that exchange tensors in a step. Each needs a communicator. No I/O."""

from collections.abc import Iterable
from itertools import pairwise

from holdfast.proto.planning.plan import Plan

from ..comm.data_plane import Route, route_of
from .shadow_layers import plan_links
from .tied_gradients import plan_sums


def closing_routes(plan: Plan, ties: Iterable[tuple[int, ...]]) -> list[Route]:
    """The routes of all operations after the pipeline's transfers, in the order of their launch on every rank.

    These are the gradient reductions, the sums of tied weights, whose layers `ties` lists, and the shadows' updates.
    """
    routes = [plan.workers(layer) for layer in reversed(range(plan.layers))]
    for layers in sorted({*ties}):
        upward, back = plan_sums([plan.workers(layer) for layer in layers])
        routes += [route_of(*link) for sources in (*reversed(upward), *back) for link in sources.items()]
    routes += [route_of(link.source, link.target) for link in plan_links(plan)]
    return [route for route in routes if len(route) > 1]


def routes_of(plan: Plan, rank: int, ties: Iterable[tuple[int, ...]]) -> set[Route]:
    """All routes that `rank` uses in a step."""
    links = {route_of(one.rank, other.rank) for path in {*plan.paths} for one, other in pairwise(path.hops)}
    return {route for route in (*links, *closing_routes(plan, ties)) if rank in route and len(route) > 1}
