"""Finds the nodes of the sum tree that one host can compute alone, so that they leave it only once. No I/O.

    ranks 0 1 2 3 ──within the host──▶ a relay adds their parts for one owner ──between hosts──▶ that owner

The ranks take turns as the relay, so every network card carries its share. Invariant: a relay makes only additions
that the owner would have made (tree_sum.py), so the bits do not depend on where the ranks run.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from .tree_sum import Node, leaves_of, maximal_nodes


@dataclass(frozen=True, slots=True)
class HostSum:
    """A node whose leaves are computed by several `ranks` of one host."""

    node: Node
    ranks: tuple[int, ...]
    relays: Mapping[int, int]
    """Each owner on another host -> the rank that sums its part."""


def host_sums(computed: Mapping[int, Collection[int]], hosts: Mapping[int, int]) -> list[HostSum]:
    """Return the largest such nodes, in the same order on every rank.

    Args:
        computed: Leaf -> the ranks that compute its microbatches.
        hosts: Every rank that owns a part of the total -> its host.
    """
    local: dict[int, list[int]] = {}
    for leaf in sorted(computed):
        if len(used := {hosts[rank] for rank in computed[leaf]}) == 1:
            local.setdefault(used.pop(), []).append(leaf)
    found = []
    for host, leaves in local.items():
        owners = sorted(rank for rank in hosts if hosts[rank] != host)
        for node in maximal_nodes(leaves):
            ranks = tuple(sorted({rank for leaf in leaves_of(node) for rank in computed[leaf]}))
            if owners and len(ranks) > 1:
                relays = {owner: ranks[turn % len(ranks)] for turn, owner in enumerate(owners)}
                found.append(HostSum(node, ranks, relays))
    return found
