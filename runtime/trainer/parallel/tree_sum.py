"""Sums over microbatches in a fixed binary tree, so that the result is bit-identical in every layout.

    level 2            (2,0)                 node (l, i) covers microbatches [i*2^l, (i+1)*2^l)
    level 1      (1,0)       (1,1)           and is node (l-1, 2i) + node (l-1, 2i+1)
    level 0    0     1     2     3           a node without a right child equals its left child

Floating-point addition is commutative but not associative, so the tree alone determines a sum, regardless of when and
where each microbatch finishes. A rank stores only the largest complete nodes over its microbatches (at most 2 log2 M
for M microbatches), and the nodes of several ranks merge to the same root. Results were measured to be bit-identical
for 1, 2 and 4 replicas, 1 to 4 stages, and uneven and swapped layouts (docs/adr/0002-dyadic-sums.md).
"""

from collections.abc import Callable, Iterable, Mapping

Node = tuple[int, int]


def parent(node: Node) -> Node:
    """Return the parent of `node`."""
    return node[0] + 1, node[1] >> 1


def sibling(node: Node) -> Node:
    """Return the other child of `node`'s parent."""
    return node[0], node[1] ^ 1


def leaves_of(node: Node) -> range:
    """Return the leaves under a complete node."""
    return range(node[1] << node[0], (node[1] + 1) << node[0])


def maximal_nodes(microbatches: Iterable[int]) -> tuple[Node, ...]:
    """Return the largest complete nodes that cover exactly `microbatches`, from left to right."""
    nodes: set[Node] = set()
    for microbatch in microbatches:
        node = (0, microbatch)
        while sibling(node) in nodes:
            nodes.remove(sibling(node))
            node = parent(node)
        nodes.add(node)
    return tuple(sorted(nodes, key=lambda node: node[1] << node[0]))


def tree_total[T](nodes: Mapping[Node, T], microbatches: int, add: Callable[[T, T], T]) -> T:
    """Root of the tree over microbatches 0..microbatches-1, from nodes that cover each exactly once.

    Raises KeyError naming a microbatch that no node covers.
    """
    return _node(nodes, microbatches, add, max(0, (microbatches - 1).bit_length()), 0)


def node_total[T](nodes: Mapping[Node, T], node: Node, add: Callable[[T, T], T]) -> T:
    """Like tree_total(), for one complete `node`."""
    return _node(nodes, leaves_of(node).stop, add, *node)


def _node[T](nodes: Mapping[Node, T], microbatches: int, add: Callable[[T, T], T], level: int, index: int) -> T:
    """Compute one node. This is not a closure: a recursive closure is a cycle that would keep the gradients alive."""
    if (level, index) in nodes:
        return nodes[(level, index)]
    if level == 0:
        raise KeyError(f"no node covers microbatch {index}")
    left = _node(nodes, microbatches, add, level - 1, 2 * index)
    if (2 * index + 1) << (level - 1) >= microbatches:
        return left
    return add(left, _node(nodes, microbatches, add, level - 1, 2 * index + 1))
