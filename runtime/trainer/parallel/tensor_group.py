"""A rank's tensor-parallel group: consecutive ranks that run the same microbatches, each on its own slices.

Plans are made for groups, and each rank sees the plan of the members that have its own index. Schedules, reductions and
migration therefore need not know about groups. Invariant: slices are summed in float32 in the order of tree_sum.py, so
results depend on the number of slices but not on the size of the group.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch

from holdfast.proto.lease import Phase
from holdfast.proto.planning.plan import Hop, Path, Plan

from .collectives import InPass
from .tree_sum import tree_total


@dataclass(slots=True)
class TensorGroup:
    """The default is a job without tensor parallelism."""

    rank: int = 0
    degree: int = 1
    slices: int = 1
    running: InPass | None = None

    @property
    def index(self) -> int:
        """This rank's position in its group. Member 0 reports what all members have alike."""
        return self.rank % self.degree

    @property
    def count(self) -> int:
        """The number of local slices."""
        return self.slices // self.degree

    @property
    def first(self) -> int:
        """The first local slice."""
        return self.index * self.count

    def members(self, rank: int) -> tuple[int, ...]:
        """The group of any rank."""
        return tuple(range(begin := rank - rank % self.degree, begin + self.degree))

    def own_view(self, plan: Plan) -> Plan:
        """Convert a plan whose ranks are groups."""
        if self.degree == 1:
            return plan
        paths = (Path(tuple(Hop(h.rank * self.degree + self.index, h.layers) for h in p.hops)) for p in plan.paths)
        return replace(plan, world_size=plan.world_size * self.degree, paths=tuple(paths))

    def total(self, parts: Sequence[torch.Tensor]) -> torch.Tensor:
        """Sum over all slices, given the local ones' `parts`, and round once to their dtype.

        Collective. Raises Fenced or PeerLost.
        """
        dtype = parts[0].dtype
        parts = [part.contiguous() for part in parts]
        if self.degree == 1:
            return _tree(parts).to(dtype)
        size = self.count & -self.count  # so many consecutive slices form a node of the tree
        nodes = [_tree(parts[at : at + size]).view(-1) for at in range(0, self.count, size)]
        return self._all_reduce(nodes, dtype).view(parts[0].shape)

    def _all_reduce(self, nodes: list[torch.Tensor], dtype: torch.dtype) -> torch.Tensor:
        """Each member sums a share of the elements. Two members each sum all of them, which saves the second hop.

        Only partial sums need float32. A single slice and the finished sum travel in `dtype`, which changes no bit.
        """
        assert self.running is not None
        running, members = self.running, self.members(self.rank)
        point = "slices-backward" if running.lease.page.phase is Phase.BACKWARD else "slices-forward"

        def shares(flat: torch.Tensor) -> Sequence[torch.Tensor]:
            return flat.tensor_split(self.degree) if self.degree > 2 else (flat, flat)

        outgoing = dict(zip(members, zip(*map(shares, nodes), strict=True), strict=True))
        own = outgoing.pop(self.rank)
        incoming = {peer: [torch.empty_like(share) for share in own] for peer in outgoing}
        running.wait(running.group.tensors.all_to_all(outgoing, incoming), point)
        summed = _tree([share for member in members for share in incoming.get(member, own)]).to(dtype)
        if self.degree == 2:
            return summed
        total = torch.empty_like(nodes[0], dtype=dtype)
        places = {member: [share] for member, share in zip(members, shares(total), strict=True)}
        places.pop(self.rank)[0].copy_(summed)
        running.wait(running.group.tensors.all_gather([summed], places), point)
        return total


def _tree(parts: Sequence[torch.Tensor]) -> torch.Tensor:
    """Add in at least float32. A single part keeps its dtype."""
    if len(parts) == 1:
        return parts[0]
    wide = torch.promote_types(parts[0].dtype, torch.float32)
    return tree_total({(0, index): part.to(wide) for index, part in enumerate(parts)}, len(parts), torch.add)
