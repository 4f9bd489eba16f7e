"""Applies a table that gives each saved name a recipe over the tensors in memory. Other tensors keep their names.

    "NAME"                            that tensor, renamed
    ["tensor", NAME, SHAPE]           that tensor, which must have this shape
    ["slice", RECIPE, DIM, LOW, HIGH]
    ["transpose", RECIPE, DIM, DIM]
    ["reshape", RECIPE, SHAPE]
    ["concat", [RECIPE, ...], DIM]
    ["unstack", RECIPE, DIM]          outermost only: one tensor for each index, which replaces the name's "*"

Invariants: bits are only moved, and the result has as many elements as the source.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, Final

from ..accounting import MISREAD, SAVED_NAMES
from ..errors import MappingError
from ..mapping.nodes import Blocks, Concat, Factor, Leaf, Merge, Node, Slice, Transpose, fill
from ..model import Checkpoint, Region, TensorState
from ..read import Reader
from ..view import View

Table = Mapping[str, Any]
_CACHE_BYTES: Final = 32 << 20
_PARTS_MAX: Final = 1 << 16


class SavedNames(View):
    """A checkpoint under its saved names. Recipes for tensors that it lacks are skipped. Raises MappingError."""

    def __init__(self, reader: Reader, table: Table) -> None:
        source = reader.checkpoint
        self._reader = reader
        self._cache = Blocks(reader, _CACHE_BYTES)
        self._nodes: dict[tuple[str, str], Node] = {}
        is_renaming = all(isinstance(recipe, str) for recipe in table.values())
        self.memory: Final = 0 if is_renaming else min(_CACHE_BYTES, source.nbytes)
        recipes: dict[str, list[tuple[str, Any]]] = {}
        for name, recipe in table.items():
            for own in dict.fromkeys(_inputs(recipe)):
                recipes.setdefault(own, []).append((name, recipe))
        states: dict[tuple[str, str], TensorState] = {}
        outputs: dict[str, dict[str, None]] = {}
        for tensor in source.states.values():
            # A counter or a factor of an optimizer cannot be divided like its parameter.
            is_alike = source.states.get((tensor.name, "weight"), tensor).shape == tensor.shape
            for pattern, recipe in (recipes.get(tensor.name) if is_alike else None) or [(tensor.name, tensor.name)]:
                if (pattern, tensor.state) in states and not isinstance(recipe, str):  # another input has built it
                    outputs.setdefault(tensor.name, {})[pattern] = None
                    continue
                for name, node in self._parts(pattern, recipe, tensor):
                    self._nodes[name, tensor.state] = node
                    states[name, tensor.state] = replace(tensor, name=name, shape=node.shape, slabs=())
                    outputs.setdefault(tensor.name, {})[name] = None
        if sum(tensor.nbytes for tensor in states.values()) != source.nbytes:
            raise MappingError("the saved names do not cover each tensor once")
        super().__init__(_described(replace(source, states=states), table, outputs), [reader])

    def fill(self, tensor: TensorState, region: Region, out: memoryview) -> None:
        """See View."""
        fill(self._nodes[tensor.key], tensor, region, out)

    def _parts(self, name: str, recipe: Any, like: TensorState) -> Iterator[tuple[str, Node]]:
        match recipe:
            case ["unstack", inner, int(dim)]:
                node = self._node(inner, like)
                _require(0 <= dim < len(node.shape) and node.shape[dim] <= _PARTS_MAX, like)
                for index in range(node.shape[dim]):
                    part = _reshaped(Slice(node, dim, index, index + 1), _without(node.shape, dim), like)
                    yield name.replace("*", str(index)), part
            case _:
                yield name, self._node(recipe, like)

    def _node(self, recipe: Any, like: TensorState) -> Node:
        """Apply a recipe to the state that `like` is one of."""
        match recipe:
            case str(name) if tensor := self._reader.checkpoint.states.get((name, like.state)):
                _require(tensor.dtype == like.dtype, like)
                return Leaf(self._reader, tensor, self._cache)
            case ["tensor", name, list(shape)]:
                node = self._node(name, like)
                _require(node.shape == tuple(shape), like)
                return node
            case ["slice", inner, int(dim), int(low), int(high)]:
                node = self._node(inner, like)
                _require(0 <= dim < len(node.shape) and 0 <= low <= high <= node.shape[dim], like)
                return Slice(node, dim, low, high)
            case ["transpose", inner, int(first), int(second)]:
                node = self._node(inner, like)
                dims = range(len(node.shape))
                _require(first in dims and second in dims, like)
                return Transpose(node, [{first: second, second: first}.get(dim, dim) for dim in dims])
            case ["reshape", inner, list(shape)]:
                return _reshaped(self._node(inner, like), tuple(shape), like)
            case ["concat", list(parts), int(dim)]:
                nodes = [self._node(part, like) for part in parts]
                _require(all(0 <= dim < len(node.shape) for node in nodes), like)
                _require(len({_without(node.shape, dim) for node in nodes}) == 1, like)
                return Concat(nodes, dim)
        raise MappingError("a saved name needs a missing tensor or an unknown operation", tensor=like.name)


def _require(fits: bool, tensor: TensorState) -> None:
    if not fits:
        raise MappingError("a tensor does not fit the recipe of its saved name", tensor=tensor.name)


def _inputs(recipe: Any) -> list[str]:
    match recipe:
        case str(name):
            return [name]
        case ["concat", list(parts), _]:
            return [name for part in parts for name in _inputs(part)]
        case [_, inner, *_]:
            return _inputs(inner)
    raise MappingError("the table of saved names is malformed")


def _without(shape: tuple[int, ...], dim: int) -> tuple[int, ...]:
    return shape[:dim] + shape[dim + 1 :]


def _reshaped(node: Node, shape: tuple[int, ...], like: TensorState) -> Node:
    """Only the dims that change are merged and divided, so that reads stay large."""
    _require(bool(shape and node.shape) and all(type(length) is int and length > 0 for length in shape), like)
    _require(math.prod(shape) == math.prod(node.shape), like)
    for dim, length in enumerate(shape[:-1]):
        while node.shape[dim] % length:
            node = Merge(node, dim)
        if node.shape[dim] != length or dim == len(node.shape) - 1:
            node = Factor(node, dim, length, node.shape[dim] // length)
    while len(node.shape) > len(shape):
        node = Merge(node, len(shape) - 1)
    return node


def _described(checkpoint: Checkpoint, table: Table, outputs: Mapping[str, Mapping[str, None]]) -> Checkpoint:
    """Let ties, groups and steps follow their parameters."""
    renamed = {recipe: name for name, recipe in table.items() if isinstance(recipe, str)}
    computed = {name for recipe in table.values() if not isinstance(recipe, str) for name in _inputs(recipe)}
    if tied := computed & {*checkpoint.aliases, *checkpoint.aliases.values()}:
        raise MappingError("a tied tensor would have to be converted", tensor=min(tied))
    metadata = {topic: value for topic, value in checkpoint.metadata.items() if topic not in (SAVED_NAMES, MISREAD)}
    return replace(
        checkpoint,
        aliases={renamed.get(alias, alias): renamed.get(owner, owner) for alias, owner in checkpoint.aliases.items()},
        groups=tuple(
            replace(group, params=tuple({name: None for own in group.params for name in outputs.get(own, [own])}))
            for group in checkpoint.groups
        ),
        steps={name: step for own, step in checkpoint.steps.items() for name in outputs.get(own, [own])},
        metadata={**metadata, "source": {**checkpoint.topic("source"), SAVED_NAMES: True}},
    )
