"""The operations of mapping rules, and their inverses.

    join    concat  concat_grouped  interleave  stack  same                several tensors to one
    split   split   split_grouped   deinterleave  unstack  replicate       one tensor to several
    each    rename  permute  transpose  pad  unpad  cast  scale  require   one to one
    other   drop  tie                                                      implemented in mapped.py

An operation builds a tree of nodes (nodes.py) for one state of the parameters at a time. Invariants:

* inverse(op) undoes op bit for bit unless lossy(op) gives a reason;
* sizes in the mapping file are checked against the tensors in both directions.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import Any, Final

from ..dtype_conversion import FLOATS, NUMPY, lossless
from ..errors import MappingError
from .expression import evaluate
from .nodes import Cast, Concat, Factor, Merge, Node, Pad, Same, Scale, Shape, Slice, Transpose, Unpadded

INVERSES: Final[Mapping[str, str]] = {
    "rename": "rename", "require": "require", "transpose": "transpose", "permute": "permute", "cast": "cast",
    "scale": "scale", "pad": "unpad", "unpad": "pad", "concat": "split", "split": "concat",
    "concat_grouped": "split_grouped", "split_grouped": "concat_grouped", "interleave": "deinterleave",
    "deinterleave": "interleave", "stack": "unstack", "unstack": "stack", "replicate": "same", "same": "replicate",
}  # fmt: skip
JOIN: Final = ("concat", "concat_grouped", "interleave", "stack", "same")
SPLIT: Final = ("split", "split_grouped", "deinterleave", "unstack", "replicate")
EACH: Final = ("rename", "require", "permute", "transpose", "pad", "unpad", "cast", "scale")
PLAIN: Final = ("rename", "require")
"""Operations that leave the tensor's data unchanged."""

KEYS: Final[Mapping[str, str]] = {
    "rename": "", "require": "shape?", "transpose": "order?", "permute": "axis view order", "cast": "dtype from?",
    "scale": "by powers?", "pad": "axis padded size?", "unpad": "axis size padded?", "concat": "axis sizes? parts?",
    "split": "axis sizes? parts?", "concat_grouped": "axis groups sizes", "split_grouped": "axis groups sizes",
    "interleave": "axis block? parts?", "deinterleave": "axis block? parts?", "stack": "axis? parts?",
    "unstack": "axis? parts?", "replicate": "parts?", "same": "check? tolerance? parts?", "drop": "", "tie": "of",
}  # fmt: skip
"""The arguments of each operation. "?" marks optional ones."""

POWERS: Final[Mapping[str, int]] = {
    "weight": 1,
    "buffer": 1,
    "fp32": 1,
    "exp_avg": -1,
    "momentum_buffer": -1,
    "exp_avg_sq": -2,
    "max_exp_avg_sq": -2,
}
"""If a weight is multiplied by s, its gradient and first moment are divided by s, and its second moment by s * s."""

CHECKS: Final = ("equal", "first", "mean")


@dataclass(frozen=True, slots=True)
class Op:
    """An operation and its arguments."""

    kind: str
    args: Mapping[str, Any] = field(default_factory=dict)
    backwards: bool = False
    """Marks the inverse of a cast or a scale, which has the same arguments."""

    @property
    def signature(self) -> tuple[object, ...]:
        """A value that is equal for equivalent operations."""
        return self.kind, self.backwards, repr(sorted((key, repr(value)) for key, value in self.args.items()))


@dataclass(frozen=True, slots=True)
class MappedTensor:
    """An intermediate result for one state of one tensor."""

    node: Node
    dtype: str


@dataclass(frozen=True, slots=True)
class Context:
    """The inputs of an operation other than its tensors."""

    values: Mapping[str, int]
    state: str
    label: str
    """Names the rule and the tensor in errors."""
    targets: int
    lossy: bool
    """Whether the rule sets lossy = true."""

    def fail(self, message: str, **fields: object) -> MappingError:
        return MappingError(message, rule=self.label, state=self.state, **fields)


def inverse(op: Op) -> Op:
    """Return the operation that undoes `op`."""
    args = dict(op.args)
    if op.kind == "transpose" and "order" in args:
        args["order"] = _argsort(args["order"])
    if op.kind == "permute":
        args["view"] = [args["view"][at] for at in args["order"]]
        args["order"] = _argsort(args["order"])
    if op.kind == "replicate":
        args["check"] = "equal"
    if op.kind == "same":
        args.pop("check", None)
        args.pop("tolerance", None)
    return Op(INVERSES[op.kind], args, backwards=(not op.backwards) if op.kind in ("cast", "scale") else False)


def lossy(op: Op) -> str:
    """Return why the operation cannot be undone exactly, or "". Only its arguments are examined, not the tensors."""
    args = op.args
    if op.kind == "drop":
        return "drops tensors"
    if op.kind == "pad" and "size" not in args:
        return "pads without giving the original size (size)"
    if op.kind == "unpad" and "padded" not in args:
        return "removes padding without giving the padded size (padded)"
    if op.kind == "same" and (args.get("check", "equal") != "equal" or args.get("tolerance", 0)):
        return "keeps one of several tensors that may differ"
    if op.kind == "cast" and not ("from" in args and lossless(str(args["from"]), str(args["dtype"]))):
        return "casts without naming a source dtype that converts exactly (from)"
    if op.kind == "scale" and not _power_of_two(args["by"]):
        return "scales by a factor that is not a power of two"
    return ""


def _power_of_two(by: object) -> bool:
    return isinstance(by, (int, float)) and by > 0 and math.isfinite(by) and math.frexp(by)[0] == 0.5


def apply(op: Op, parts: Sequence[MappedTensor], context: Context) -> list[MappedTensor]:
    """Apply the operation and return its outputs in the order of the rule's targets."""
    if op.kind in JOIN:
        return [_join(op, parts, context)]
    if op.kind in SPLIT:
        return _split(op, parts[0], context)
    return [_each(op, part, context) for part in parts]


# ---- joining and splitting ----------------------------------------------------------------------------------


def _join(op: Op, parts: Sequence[MappedTensor], context: Context) -> MappedTensor:
    if len({part.dtype for part in parts}) > 1:
        raise context.fail("cannot join tensors of different dtypes", dtypes=[part.dtype for part in parts])
    dtype = parts[0].dtype
    nodes = [part.node for part in parts]
    if "parts" in op.args and evaluate(op.args["parts"], context.values) != len(nodes):
        raise context.fail("the number of parts differs from the rule's", expected=op.args["parts"], found=len(nodes))
    if op.kind == "same":
        _alike(nodes, -1, context)
        check, tolerance = op.args.get("check", "equal"), float(op.args.get("tolerance", 0))
        return MappedTensor(Same(nodes, context.label, dtype, check, tolerance), dtype)
    if op.kind == "stack":
        _alike(nodes, -1, context)
        axis = _axis(op, len(nodes[0].shape) + 1, context, missing=0)
        return MappedTensor(Concat([_inserted(node, axis, context) for node in nodes], axis), dtype)
    axis = _axis(op, len(nodes[0].shape), context)
    _alike(nodes, axis, context)
    lengths = [node.shape[axis] for node in nodes]
    groups, sizes = _grouping(op, lengths, context)
    if lengths != [groups * size for size in sizes]:
        raise context.fail(
            "the sizes of the parts differ from the rule's", expected=[groups * n for n in sizes], found=lengths
        )
    if groups == 1:
        return MappedTensor(Concat(nodes, axis), dtype)
    rows = [Factor(node, axis, groups, size) for node, size in zip(nodes, sizes, strict=True)]
    return MappedTensor(Merge(Concat(rows, axis + 1), axis), dtype)


def _grouping(op: Op, lengths: Sequence[int], context: Context) -> tuple[int, list[int]]:
    """Return the number of groups along the axis, and the length of each part within a group."""
    if op.kind == "interleave":
        block = evaluate(op.args.get("block", 1), context.values)
        if block <= 0 or lengths[0] % block or len(set(lengths)) > 1:
            raise context.fail(
                "interleave needs parts of equal length, a multiple of block", found=list(lengths), block=block
            )
        return lengths[0] // block, [block] * len(lengths)
    sizes = _sizes(op, len(lengths), context)
    if op.kind == "concat_grouped":
        assert sizes is not None
        return evaluate(op.args["groups"], context.values), sizes
    if sizes is None and len(set(lengths)) > 1 and not context.lossy:
        raise context.fail("parts of unequal length could not be split again: set sizes", found=list(lengths))
    return 1, list(lengths) if sizes is None else sizes


def _split(op: Op, part: MappedTensor, context: Context) -> list[MappedTensor]:
    node, count = part.node, context.targets
    if op.kind == "replicate":
        return [part] * count
    axis = _axis(op, len(node.shape), context, missing=0 if op.kind == "unstack" else None)
    length = node.shape[axis]
    if op.kind == "unstack":
        if length != count:
            raise context.fail("the number of parts differs from the number of names", expected=count, found=length)
        return [MappedTensor(_removed(Slice(node, axis, at, at + 1), axis, context), part.dtype) for at in range(count)]
    groups, sizes = _ungrouping(op, length, count, context)
    if groups <= 0 or groups * sum(sizes) != length:
        raise context.fail("the sizes do not add up to the tensor's length", expected=groups * sum(sizes), found=length)
    ranges = pairwise(accumulate(sizes, initial=0))
    if groups == 1:
        return [MappedTensor(Slice(node, axis, low, high), part.dtype) for low, high in ranges]
    rows = Factor(node, axis, groups, sum(sizes))
    return [MappedTensor(Merge(Slice(rows, axis + 1, low, high), axis), part.dtype) for low, high in ranges]


def _ungrouping(op: Op, length: int, count: int, context: Context) -> tuple[int, list[int]]:
    if op.kind == "deinterleave":
        block = evaluate(op.args.get("block", 1), context.values)
        if block <= 0 or length % (block * count):
            raise context.fail("the length is not a multiple of block * parts", found=length, block=block, parts=count)
        return length // (block * count), [block] * count
    sizes = _sizes(op, count, context)
    groups = evaluate(op.args["groups"], context.values) if op.kind == "split_grouped" else 1
    if sizes is None:
        if length % count:
            raise context.fail(
                "the length is not divisible by the number of parts: set sizes", found=length, parts=count
            )
        sizes = [length // count] * count
    return groups, sizes


def _sizes(op: Op, count: int, context: Context) -> list[int] | None:
    if "sizes" not in op.args:
        return None
    sizes = [evaluate(size, context.values) for size in op.args["sizes"]]
    if len(sizes) != count or min(sizes, default=0) < 0:
        raise context.fail("sizes must have one non-negative entry per part", expected=count, found=sizes)
    return sizes


def _alike(nodes: Sequence[Node], axis: int, context: Context) -> None:
    """Check that all shapes are equal except along `axis`."""

    def rest(shape: Shape) -> Shape:
        return tuple(n for at, n in enumerate(shape) if at != axis)

    for node in nodes[1:]:
        if len(node.shape) != len(nodes[0].shape) or rest(node.shape) != rest(nodes[0].shape):
            raise context.fail("the shapes are incompatible", one=nodes[0].shape, other=node.shape)


def _inserted(node: Node, axis: int, context: Context) -> Node:
    if not node.shape:
        raise context.fail("cannot stack scalars")
    if axis == len(node.shape):
        return Factor(node, axis - 1, node.shape[-1], 1)
    return Factor(node, axis, 1, node.shape[axis])


def _removed(node: Node, axis: int, context: Context) -> Node:
    if len(node.shape) < 2:
        raise context.fail("cannot unstack a one-dimensional tensor")
    return Merge(node, axis - 1 if axis == len(node.shape) - 1 else axis)


# ---- one by one ---------------------------------------------------------------------------------------------


def _each(op: Op, part: MappedTensor, context: Context) -> MappedTensor:
    node = part.node
    match op.kind:
        case "rename" | "require":
            if "shape" in op.args:
                expected = tuple(evaluate(size, context.values) for size in op.args["shape"])
                if expected != node.shape:
                    raise context.fail(
                        "the tensor does not have the required shape", expected=expected, found=node.shape
                    )
            return part
        case "transpose":
            order = op.args.get("order", [*range(len(node.shape))][::-1])
            if sorted(order) != [*range(len(node.shape))]:
                raise context.fail("order is not a permutation of the tensor's axes", order=order, shape=node.shape)
            return MappedTensor(Transpose(node, order), part.dtype)
        case "permute":
            return MappedTensor(_permuted(op, node, context), part.dtype)
        case "pad" | "unpad":
            return MappedTensor(_padded(op, node, part.dtype, context), part.dtype)
        case "cast":
            return _cast(op, part, context)
        case _:
            return _scaled(op, part, context)


def _permuted(op: Op, node: Node, context: Context) -> Node:
    axis = _axis(op, len(node.shape), context)
    length = node.shape[axis]
    view = [evaluate(size, context.values) for size in op.args["view"]]
    if view.count(-1) == 1:
        rest = -math.prod(view)
        view[view.index(-1)] = length // rest if rest > 0 else -1
    if min(view) <= 0 or math.prod(view) != length:
        raise context.fail("view does not match the length of the axis", view=view, found=length)
    for at in range(len(view) - 1):
        node = Factor(node, axis + at, view[at], math.prod(view[at + 1 :]))
    order = [axis + at for at in op.args["order"]]
    node = Transpose(node, [*range(axis), *order, *range(axis + len(view), len(node.shape))])
    for at in reversed(range(len(view) - 1)):
        node = Merge(node, axis + at)
    return node


def _padded(op: Op, node: Node, dtype: str, context: Context) -> Node:
    axis = _axis(op, len(node.shape), context)
    length = node.shape[axis]
    size = evaluate(op.args["size"], context.values) if "size" in op.args else length
    padded = evaluate(op.args["padded"], context.values) if "padded" in op.args else max(length, size)
    before, after = (size, padded) if op.kind == "pad" else (padded, size)
    if length != before or not 0 <= size <= padded:
        raise context.fail(
            "the axis length differs from the rule's", expected=before, found=length, size=size, padded=padded
        )
    if op.kind == "pad":
        return Pad(node, axis, after, dtype)
    return Slice(node, axis, 0, after) if context.lossy else Unpadded(node, axis, after, context.label)


def _cast(op: Op, part: MappedTensor, context: Context) -> MappedTensor:
    """Cast weights and buffers only. Optimizer state keeps its own precision."""
    if context.state not in ("weight", "buffer"):
        return part
    source, target = (op.args.get("from", part.dtype), op.args["dtype"])
    if op.backwards:
        source, target = target, source
    if part.dtype != source:
        raise context.fail("the tensor's dtype differs from the rule's", expected=source, found=part.dtype)
    if source not in NUMPY or target not in NUMPY:
        raise context.fail("cannot convert from or to this dtype", source=source, target=target)
    return MappedTensor(Cast(part.node, source, target), target)


def _scaled(op: Op, part: MappedTensor, context: Context) -> MappedTensor:
    powers = {**POWERS, **op.args.get("powers", {})}
    if context.state not in powers:
        raise context.fail("the scaling power of this state is unknown: add it to powers", by=op.args["by"])
    if part.dtype not in FLOATS:
        raise context.fail("only floats can be scaled", dtype=part.dtype)
    by = op.args["by"]
    factor = float(by if isinstance(by, float) else evaluate(by, context.values))
    power = powers[context.state] * (-1 if op.backwards else 1)
    if factor == 0 or not math.isfinite(factor):
        raise context.fail("the factor must be finite and non-zero", by=by)
    if not context.lossy and not _power_of_two(factor):
        raise context.fail("a factor that is not a power of two causes rounding: set lossy = true", by=by, value=factor)
    return MappedTensor(Scale(part.node, part.dtype, factor**power), part.dtype)


def _axis(op: Op, dims: int, context: Context, missing: int | None = None) -> int:
    axis = op.args.get("axis", missing)
    if not isinstance(axis, int) or not -dims <= axis < dims:
        raise context.fail("the tensor has no such axis", axis=axis, dims=dims)
    return axis % dims


def _argsort(order: Sequence[int]) -> list[int]:
    return [order.index(at) for at in range(len(order))]
