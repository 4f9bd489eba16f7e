"""Sums over the microbatch index by a binary tree: the same bits in every layout.

    level 2            (2,0)                 node (l, i) covers microbatches [i*2^l, (i+1)*2^l)
    level 1      (1,0)       (1,1)           and is node (l-1, 2i) + node (l-1, 2i+1)
    level 0    0     1     2     3           a node without a right half is its left half

Floating-point addition commutes but does not associate, so a sum is fixed by its tree, not by the order in
which microbatches finish nor by who computed which. Any rank that holds some microbatches keeps only the
largest complete nodes over them (at most 2 log2 M), and nodes of several ranks merge to the same root.
Measured: DP 1/2/4, PP 1-4, uneven and swapped layouts all bit-identical (reference: ADR 0002).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TypeVar

Node = tuple[int, int]
T = TypeVar("T")


def parent(node: Node) -> Node:
    """The node that `node` is half of."""
    return node[0] + 1, node[1] >> 1


def sibling(node: Node) -> Node:
    """The other half of `node`'s parent."""
    return node[0], node[1] ^ 1


def maximal_nodes(microbatches: Iterable[int]) -> tuple[Node, ...]:
    """Largest complete nodes that cover exactly `microbatches`, in order of what they cover."""
    nodes: set[Node] = set()
    for microbatch in microbatches:
        node = (0, microbatch)
        while sibling(node) in nodes:
            nodes.remove(sibling(node))
            node = parent(node)
        nodes.add(node)
    return tuple(sorted(nodes, key=lambda node: node[1] << node[0]))


def tree_total(nodes: Mapping[Node, T], microbatches: int, add: Callable[[T, T], T]) -> T:
    """Root of the tree over microbatches 0..microbatches-1, from nodes that cover each exactly once.

    Raises KeyError naming a microbatch that no node covers.
    """
    return _node(nodes, microbatches, add, max(0, (microbatches - 1).bit_length()), 0)


def _node(nodes: Mapping[Node, T], microbatches: int, add: Callable[[T, T], T], level: int, index: int) -> T:
    """Not a closure: one that calls itself is a reference cycle, which would keep the gradients alive."""
    if (level, index) in nodes:
        return nodes[(level, index)]
    if level == 0:
        raise KeyError(f"no node covers microbatch {index}")
    left = _node(nodes, microbatches, add, level - 1, 2 * index)
    if (2 * index + 1) << (level - 1) >= microbatches:
        return left
    return add(left, _node(nodes, microbatches, add, level - 1, 2 * index + 1))
