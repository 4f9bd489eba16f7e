"""Plans which tensors an inexactly recovered rank takes from a better copy of the same tensor. No I/O.

Tied weights, shadows, replicas and the unsliced weights of a tensor-parallel group are copies. The best copy is an
exact one, then the newest stale one, then that of the first rebuilt layer.
Invariant: once the routes are carried out, all copies of a weight are equal.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

from ..messages.rank import Source

Routes = dict[tuple[int, int], dict[str, str]]
"""(sender, receiver) -> the receiver's name of each tensor -> the sender's. All ranks follow them in this order."""


def plan_routes(
    sources: Mapping[int, Source],
    holders: Sequence[Collection[int]],
    ties: Iterable[Sequence[str]],
    inexact: Mapping[int, Collection[str]],
    *,
    unsure: Collection[str] = (),
    sliced: Collection[str] = (),
    degree: int = 1,
) -> Routes:
    """Return the transfers that make all copies equal.

    Args:
        sources: The recovery source of every rank.
        holders: The ranks that host each layer.
        ties: The names of each tied weight, as "LAYER.PATH".
        inexact: Rank -> the tensors whose current value it does not have.
        unsure: The tensors whose copies may differ even between live ranks.
        sliced: The tensors that differ between the `degree` members of a tensor-parallel group.
    """
    copies = {name: tuple(names) for names in ties for name in names}

    def quality(rank: int, name: str) -> tuple[int, int]:
        if name not in inexact.get(rank, ()):
            return 0, rank in inexact
        return (1, -sources[rank].step) if sources[rank].kind == "stale" else (2, 0)

    routes: Routes = {}
    for taker in sources:
        doubted = [name for name in unsure if taker in holders[layer_of(name)]]
        for name in sorted({*inexact.get(taker, ()), *doubted}):
            places = [(rank, other) for other in copies.get(name, (name,)) for rank in holders[layer_of(other)]]
            if any(other in sliced for _, other in places):
                places = [place for place in places if place[0] % degree == taker % degree]
            giver, best = min(places, key=lambda place: (quality(*place), layer_of(place[1]), place))
            same_snapshot = sources[taker].kind == "stale" and quality(giver, best) == quality(taker, name)
            if giver != taker and not same_snapshot:
                routes.setdefault((giver, taker), {})[name] = best
    return dict(sorted(routes.items()))


def layer_of(name: str) -> int:
    """Return the layer of a tensor that is named "LAYER.PATH"."""
    return int(name.partition(".")[0])
