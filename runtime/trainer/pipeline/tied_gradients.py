"""Sums the gradients of a tied parameter over its occurrences (`places`), and returns the sum to all of them.

    places     (0, "w")        (3, "w")       gradients are added from the last place to the first, as in a backward
    a step        g0  ◀───────   g3           pass, so the bits do not depend on which ranks the places are on
                  Σ   ───────▶   Σ            the sum is then sent back to every place

Parameters that occur in the same layers are sent together. All ranks perform the exchanges in the same order and wait
only for earlier ones, so they cannot deadlock. A missing gradient is sent as zeros with a flag.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise, zip_longest

import torch

from holdfast.proto.planning.plan import Plan

from ..comm.group import Group
from ..comm.mailbox import Work
from ..comm.tags import TIES
from ..layers.state import Key
from ..layers.tied_weights import Tie
from ..parallel.grad_buckets import allocate

Gradients = dict[Key, torch.Tensor | None]
Values = Sequence[torch.Tensor | None]


@dataclass(frozen=True, slots=True)
class _Receive:
    """Posted receives for gradients."""

    works: list[Work]
    flags: torch.Tensor
    tensors: list[torch.Tensor]


@dataclass(frozen=True, slots=True)
class _Route:
    """Tied parameters that occur in the same layers."""

    keys: list[list[Key]]
    holders: list[tuple[int, ...]]
    """`keys` and `holders` are both indexed by place."""
    like: list[torch.Tensor]
    from_below: dict[int, _Receive]
    """Place -> the receive for the sum of all later places, if another rank computes that sum."""


class TiedGradients:
    """One rank's sums. Create one per generation: a late message of a failed step may still overwrite its buffers."""

    def __init__(self) -> None:
        self._routes: list[_Route] = []
        self._scratch: dict[Key, torch.Tensor] = {}

    def begin(self, group: Group, plan: Plan, ties: Sequence[Tie], parameters: Mapping[Key, torch.Tensor]) -> None:
        """Start a step. Over the sockets, the gradients of later stages then arrive during this rank's backward."""
        together: dict[tuple[int, ...], list[Tie]] = {}
        for tie in ties:
            together.setdefault(tuple(layer for layer, _ in tie.places), []).append(tie)
        self._group, self._routes = group, []
        for index, (layers, tied) in enumerate(sorted(together.items())):
            keys = [[tie.places[position] for tie in tied] for position in range(len(layers))]
            like = next(([parameters[key] for key in place] for place in keys if place[0] in parameters), [])
            route = _Route(keys, [plan.workers(layer) for layer in layers], like, {})
            for position in reversed(range(len(layers) - 1)) if not group.tensors.ordered else ():
                self._from_below(route, position, TIES[2 * index])
            self._routes.append(route)

    def _from_below(self, route: _Route, position: int, tag: int) -> _Receive | None:
        """The receive for the sum of the places after `position`, which is posted at the first call."""
        source = _sources(route.holders[position + 1], route.holders[position]).get(self._group.rank)
        if source is not None and position not in route.from_below:
            for key, like in zip(route.keys[position], route.like, strict=True):
                if key not in self._scratch:
                    self._scratch[key] = _like(like)
            route.from_below[position] = self._receive(
                [self._scratch[key] for key in route.keys[position]], source, tag
            )
        return route.from_below.get(position)

    def finish(self, gradients: Gradients) -> None:
        """Replace the gradients of tied parameters by their sums. Raises Fenced or PeerLost."""
        rank = self._group.rank
        for index, route in enumerate(self._routes):
            holders, like = route.holders, route.like
            own = [[gradients[key] for key in place] if place[0] in gradients else [] for place in route.keys]
            total: Values = own[-1]
            upward, back = plan_sums(holders)
            for position in reversed(range(len(holders) - 1)):
                coming = self._from_below(route, position, TIES[2 * index])
                below = self._pass(total, like, upward[position], coming, TIES[2 * index])
                total = list(map(_add, own[position], below)) if rank in holders[position] else []
            for position, place in enumerate(route.keys):
                sources, coming = back[position], None
                if rank in sources:
                    pairs = zip_longest(own[position], like)
                    room = [mine if mine is not None and mine.is_contiguous() else _like(p) for mine, p in pairs]
                    coming = self._receive(room, sources[rank], TIES[2 * index + 1])
                total = self._pass(total, like, sources, coming, TIES[2 * index + 1])
                if rank in holders[position]:
                    gradients.update(zip(place, map(_kept, own[position], total), strict=True))
        self._routes = []

    def _receive(self, room: list[torch.Tensor], source: int, tag: int) -> _Receive:
        flags = torch.empty(len(room), dtype=torch.uint8)
        works: list[Work] = [self._group.irecv(flags, source, tag)]
        return _Receive([*works, *(self._group.tensors.irecv(tensor, source, tag) for tensor in room)], flags, room)

    def _pass(
        self,
        values: Values,
        like: Sequence[torch.Tensor],
        sources: Mapping[int, int],
        coming: _Receive | None,
        tag: int,
    ) -> Values:
        """Send `values` to the ranks that this rank serves. Returns what `coming` receives, or else `values`."""
        group, works = self._group, coming.works if coming is not None else []
        if clients := [target for target, source in sources.items() if source == group.rank]:
            flags = torch.tensor([value is not None for value in values], dtype=torch.uint8)
            filled = [torch.zeros_like(p) if v is None else v for v, p in zip(values, like, strict=True)]
            sent = [value.detach().contiguous() for value in filled]
            works = [*works, *(group.isend(flags, client, tag) for client in clients)]
            works = [*works, *(group.tensors.isend(tensor, client, tag) for client in clients for tensor in sent)]
        for work in works:
            group.wait(work)
        if coming is None:
            return values
        return [value if flag else None for value, flag in zip(coming.tensors, coming.flags.tolist(), strict=True)]


def plan_sums(holders: Sequence[Sequence[int]]) -> tuple[list[dict[int, int]], list[dict[int, int]]]:
    """For each place, target -> sender: of the sum of all later places, and of the total."""
    upward = [_sources(below, above) for above, below in pairwise(holders)]
    back = [_sources(holders[0], ranks, [*chain(*holders[:position])]) for position, ranks in enumerate(holders)]
    return upward, back


def _sources(senders: Sequence[int], targets: Sequence[int], having: Collection[int] = ()) -> dict[int, int]:
    """Target -> the sender that serves it, for the targets that do not have the values yet."""
    return {t: senders[i % len(senders)] for i, t in enumerate(targets) if t not in (*senders, *having)}


def _like(parameter: torch.Tensor) -> torch.Tensor:
    return allocate(parameter.numel(), parameter.detach()).view(parameter.shape)


def _add(above: torch.Tensor | None, below: torch.Tensor | None) -> torch.Tensor | None:
    """Add two optional gradients, in place in `above` if it exists."""
    return below if above is None else above if below is None else above.add_(below)


def _kept(own: torch.Tensor | None, total: torch.Tensor | None) -> torch.Tensor | None:
    """Return the total in memory private to this place, because each place's gradient is later scaled in place."""
    if total is None or total is own:
        return total
    return total.clone() if own is None else own.copy_(total)
