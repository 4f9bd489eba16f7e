"""Splits a backward pass in two: the gradients that an earlier stage waits for (B), and the weights' products (W).

    input ──▶ mm ──▶ output        B is one autograd pass to every leaf except the weights of such products. A hook
              ▲                    retains each product's input and its output's gradient.
    weight ▸ cast ▸ transpose      W multiplies them, and passes the result through autograd, so that hooks run.

Invariant: the split changes no bit. The forward pass and its graph are untouched, W makes the call that autograd would
make, and a weight is postponed only if one product is its only use. A pass whose hooks see the weights' gradients is
not split. Each other pass may therefore be split or not.
"""

import inspect
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import Any, Final

import torch
from torch import nn
from torch.autograd.graph import GradientEdge

from holdfast.proto.errors import ConfigError

from ...base.torch_compat import allow_second_read

_INPUT_OF: Final = {"MmBackward0": "self", "AddmmBackward0": "mat1"}
"""The nodes of matrix products, with their name for the left factor. The right one is their last input."""
_PASSED_THROUGH: Final = ("TBackward0", "ToCopyBackward0")
_KNOWN_CODE: Final = ("holdfast.", "torch._functorch.", "torch.autograd.graph", "torch.utils.checkpoint")
"""Modules whose autograd.Functions have no side effects, and whose hooks can unpack a saved tensor twice."""
_DELIVERY_BYTES: Final = 4 << 20
"""Gradients are handed to autograd in groups of this size, so that the reducer can add and free them early."""
Destinations = Mapping[torch.Tensor, torch.Tensor]
"""Parameter -> the memory in which its gradient is needed."""


@dataclass(frozen=True, slots=True)
class _Product:
    """The operands of one weight's gradient."""

    edge: GradientEdge
    inputs: torch.Tensor
    gradient: torch.Tensor
    is_column_major: bool
    versions: tuple[int, int]
    weight: torch.Tensor | None
    """None if the script's code may see the result."""

    def compute(self, destinations: Destinations) -> torch.Tensor:
        """Multiply as autograd's derivative of mm() does, which keeps the memory layout of the weight."""
        if self.versions != (self.inputs._version, self.gradient._version):
            raise ConfigError(
                "the input or the output's gradient of a linear layer was modified in place during the backward pass, "
                'before its weight\'s gradient was computed: modify a copy, or pass schedule="1f1b"'
            )
        if self.is_column_major and self.inputs.layout is self.gradient.layout is torch.strided:
            return torch.mm(self.gradient.t(), self.inputs, out=self._destination(destinations)).t()
        return self.inputs.t().mm(self.gradient)

    def _destination(self, destinations: Destinations) -> torch.Tensor | None:
        """The weight's destination, if it has the shape, strides and dtype that mm() would allocate."""
        if self.weight is None or (found := destinations.get(self.weight)) is None:
            return None
        width = self.inputs.shape[1]
        natural = (self.gradient.shape[1], width), (width, 1), self.gradient.dtype, self.gradient.device
        return found if (found.shape, found.stride(), found.dtype, found.device) == natural else None


@dataclass(slots=True)
class SplitBackward:
    """One microbatch's backward pass through one hop."""

    nodes: list[Any] = field(default_factory=list)
    """The products whose weights' gradients can be postponed."""
    leaves: list[torch.Tensor] = field(default_factory=list)
    """The other tensors that get a gradient."""
    has_functions: bool = False
    """Whether an autograd.Function may overwrite its arguments, or give a gradient to a weight outside the graph."""
    nbytes: int = 0
    """The most memory that it holds between B and W."""
    _products: deque[_Product] = field(default_factory=deque)
    _others: list[tuple[torch.Tensor, torch.Tensor]] = field(default_factory=list)

    @staticmethod
    def of(roots: Sequence[torch.Tensor]) -> SplitBackward:
        """Find what can be postponed in the graph of `roots`."""
        if any(root.grad_fn is None for root in roots):
            return SplitBackward()
        uses, edges = _graph(roots)
        kinds = {*map(type, edges)}
        products = {kind for kind in kinds if kind.__name__ in _INPUT_OF}
        functions = {kind._forward_cls for kind in kinds if hasattr(kind, "_forward_cls")}
        if any(map(_needs_complete_pass, functions)):
            return SplitBackward()
        by_weight = {
            weight: node
            for node in edges
            if type(node) in products and _is_plain_product(node) and (weight := _only_weight(node, uses, edges))
        }
        leaves = [
            node.variable for node, later in edges.items() if not later and node not in by_weight and _is_leaf(node)
        ]
        if any(map(_has_hooks, chain(leaves, (weight.variable for weight in by_weight)))):
            return SplitBackward()
        has_functions = not all(map(_is_known, functions))
        nbytes = sum(map(_operand_bytes, by_weight.values()))
        nbytes += sum(leaf.nbytes for leaf in leaves if isinstance(leaf, nn.Parameter))
        return SplitBackward([*by_weight.values()], leaves, has_functions, nbytes)

    def run(
        self,
        roots: Sequence[torch.Tensor],
        gradients: Sequence[torch.Tensor],
        parameters: Iterable[nn.Parameter],
        *,
        has_hooks: bool = False,
    ) -> None:
        """B. Afterwards, no parameter has a `.grad`, to which the next microbatch would add outside the tree."""
        copies = has_hooks or self.has_functions
        handles = []
        for node in self.nodes:
            name = _INPUT_OF[type(node).__name__]
            allow_second_read(getattr(node, f"_raw_saved_{name}"))
            handles.append(node.register_prehook(partial(self._retain, node, name, copies)))
        try:
            torch.autograd.backward(roots, gradients, inputs=self.leaves)
        finally:
            for handle in handles:  # each refers to its own node
                handle.remove()
        for leaf in chain(self.leaves, parameters if self.has_functions else ()):
            if isinstance(leaf, nn.Parameter) and leaf.grad is not None:
                self._others.append((leaf, leaf.grad))
                leaf.grad = None
        self.nodes = []
        self.leaves = []

    def _retain(self, node: Any, name: str, copies: bool, gradients: tuple[torch.Tensor | None, ...]) -> None:
        if (gradient := gradients[0]) is None:
            return
        inputs = getattr(node, f"_saved_{name}")
        # An input without a gradient may be a buffer, which the next forward pass changes.
        inputs = _copy(inputs) if copies or not inputs.requires_grad else inputs.detach()
        gradient = _copy(gradient) if copies else gradient
        is_column_major = node._saved_mat2_sym_strides == (1, node._saved_mat2_sym_sizes[0])
        edge = GradientEdge(*node.next_functions[-1])
        versions = inputs._version, gradient._version
        weight = None if copies else _leaf_behind(edge.node)
        self._products.append(_Product(edge, inputs, gradient, is_column_major, versions, weight))

    def restore(self) -> None:
        """Give the other parameters their gradients back, before W."""
        while self._others:
            parameter, gradient = self._others.pop()
            parameter.grad = gradient

    def finish(self, destinations: Destinations | None = None) -> None:
        """W."""
        for edges, results in self._groups(destinations or {}):
            torch.autograd.backward(edges, results)

    def _groups(self, destinations: Destinations) -> Iterator[tuple[list[GradientEdge], list[torch.Tensor]]]:
        while self._products:
            edges: list[GradientEdge] = []
            results: list[torch.Tensor] = []
            while self._products and sum(result.nbytes for result in results) < _DELIVERY_BYTES:
                product = self._products.popleft()
                edges.append(product.edge)
                results.append(product.compute(destinations))
            yield edges, results


def _graph(roots: Sequence[torch.Tensor]) -> tuple[Counter[Any], dict[Any, list[Any]]]:
    """Return how many edges lead to each node, and the nodes that each one leads to."""
    waiting: list[Any] = [root.grad_fn for root in roots]
    edges: dict[Any, list[Any]] = {}
    for node in waiting:
        if node not in edges:
            edges[node] = later = [target for target, _ in node.next_functions if target is not None]
            waiting += later
    return Counter(waiting), edges


def _operand_bytes(product: Any) -> int:
    output = product._input_metadata[0]
    return int(output.shape[0] * sum(product._saved_mat2_sym_sizes) * output.dtype.itemsize)


def _is_leaf(node: Any) -> bool:
    return type(node).__name__ == "AccumulateGrad"


def _is_known(code: Any) -> bool:
    return str(getattr(code, "__module__", "")).startswith(_KNOWN_CODE)


def _has_hooks(leaf: torch.Tensor) -> bool:
    return bool(leaf._backward_hooks or leaf._post_accumulate_grad_hooks)


def _is_plain_product(node: Any) -> bool:
    """Whether a product is real and unscaled, its input can be read twice, and no hook sees its results."""
    unpack = getattr(node, f"_raw_saved_{_INPUT_OF[type(node).__name__]}").unpack_hook
    with node.register_hook(lambda *_: None) as handle:  # only a handle leads to a node's hooks
        is_hooked = len(handle.hooks_dict_ref()) > 1
    is_plain = node._input_metadata[0].dtype.is_floating_point and getattr(node, "_saved_alpha", 1) == 1
    return is_plain and not is_hooked and (unpack is None or _is_known(unpack))


def _leaf_behind(node: Any) -> torch.Tensor:
    while not _is_leaf(node):
        node = node.next_functions[0][0]
    leaf: torch.Tensor = node.variable
    return leaf


def _only_weight(product: Any, uses: Counter[Any], edges: dict[Any, list[Any]]) -> Any:
    """Return the node of the parameter that is the right factor of `product` and has no other use, or None."""
    node = product.next_functions[-1][0]
    while uses[node] == 1 and type(node).__name__ in _PASSED_THROUGH:
        (node,) = edges[node]
    if uses[node] != 1 or not _is_leaf(node) or type(weight := node.variable) is not nn.Parameter:
        return None
    # Unless its other inputs lead to a leaf of B, autograd would not visit the product.
    return node if weight.layout is torch.strided and len(edges[product]) > 1 else None


def _needs_complete_pass(function: Any) -> bool:
    """Whether an autograd.Function runs a module's backward hooks, or is a reentrant activation checkpoint.

    Such a hook may use the `.grad` of the module's weights, and such a checkpoint refuses a pass to selected leaves.
    """
    if function.__name__ == "BackwardHookFunction":
        return True
    backward = inspect.unwrap(function.backward)
    return not inspect.isfunction(backward) or "_is_checkpoint_valid" in backward.__code__.co_names


def _copy(tensor: torch.Tensor) -> torch.Tensor:
    """Copy a tensor with its strides, on which the choice of a kernel depends."""
    if tensor.layout is not torch.strided or type(tensor) is not torch.Tensor:
        return tensor.detach().clone()
    span = 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return (
        tensor.detach()
        .as_strided([span if tensor.numel() else 0], [1])
        .clone()
        .as_strided(tensor.shape, tensor.stride())
    )
