"""The result of tracing a model: its layers, the tensors that cross each boundary, and the weights of each layer.

    layer 0        everything before the first call of a block
    layer 1 .. N   one call of a block, and the code up to the next call
    layer N + 1    everything after the last call, with the loss and the metrics

A trace contains no tensors. It depends only on the model's code and one microbatch, so it is equal on all ranks.
"""

from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field

from torch import Tensor, nn

from ..parameters.registered import buffer_places

Key = str
"""Names a tensor that a recorded operation produced: the operation's number, then the place in its result."""


def operation_of(key: Key) -> int:
    """Return the number of the operation that produced a tensor."""
    return int(key.partition(":")[0])


@dataclass(frozen=True, slots=True)
class Trace:
    """The forward of a model in one mode, training or evaluation."""

    calls: tuple[str, ...] = ()
    """Path of the block that layer 1, 2, ... calls."""
    operations: tuple[str, ...] = ()
    """Names of the recorded operations before the last layer, in order."""
    live: tuple[tuple[Key, ...], ...] = ()
    """By layer: the tensors that earlier layers produce and that this layer or a later one uses."""
    made: frozenset[Key] = frozenset()
    """All tensors that the recorded operations produce."""
    crossing: frozenset[int] = frozenset()
    """The operations that produce a `live` tensor."""
    form: Hashable = ()
    """The fields of the traced microbatch."""
    users: Mapping[str, frozenset[int]] = field(default_factory=dict)
    """Name of a parameter or persistent buffer -> the layers that use it."""
    attributes: Mapping[int, tuple[tuple[str, str], ...]] = field(default_factory=dict)
    """Layer -> (module path, attribute) that its block sets, such as an auxiliary loss."""
    untraced_attributes: dict[str, list[tuple[str, str]]] = field(default_factory=dict)
    """The same by path, for calls that have no layer of their own. It is filled in as they happen."""
    replays_hooks: bool = False
    """Whether a tensor that a forward hook collected inside a block is used later, as router logits are."""
    types: dict[str, type] = field(default_factory=dict)
    """Container classes that operations return."""
    sizes: tuple[int, ...] = ()
    """By layer: the elements of its weights."""
    work: Mapping[tuple[int, str], float] = field(default_factory=dict)
    """(Layer, path of the tensor-parallel region or "") -> the multiplications of the traced microbatch."""
    ignore_indices: frozenset[int] = frozenset()
    """The `ignore_index` of each mean cross-entropy in the last layer."""
    one_term: bool = False
    """Whether the loss has a single such cross-entropy and no other term. Known only in training mode."""
    entropies: int = 0
    """The number of such cross-entropies."""

    @property
    def layers(self) -> int:
        """Number of layers."""
        return len(self.calls) + 2


class ModelParts:
    """A model's modules and tensors by name, indexed once."""

    def __init__(self, model: nn.Module, blocks: Mapping[str, nn.Module]) -> None:
        self.model = model
        self.blocks = dict(blocks)
        self.modules: dict[str, nn.Module] = dict(model.named_modules())
        self.paths = {id(module): path for path, module in self.modules.items()}
        self.parameters: dict[str, nn.Parameter] = dict(nn.Module.named_parameters(model))
        """A tied parameter has its first name only. The model's own method may rename or omit parameters."""
        self.parameter_names = {id(parameter): name for name, parameter in self.parameters.items()}
        self.inner = {path: list(block.modules()) for path, block in self.blocks.items()}
        """Block -> its modules, beginning with the block itself."""
        inside = {id(module) for modules in self.inner.values() for module in modules}
        self.outer = [module for module in self.modules.values() if id(module) not in inside]
        """Modules that are in no block."""
        self.buffers = buffer_places(model)
        """Persistent buffers by where they are registered, because a forward may replace the tensor."""

    def named_with_aliases(self) -> list[tuple[str, Tensor]]:
        """Return the parameters and persistent buffers under each of their paths."""
        return [
            (join(path, key), tensor)
            for path, module in self.model.named_modules(remove_duplicate=False)
            for key, tensor in (*module._parameters.items(), *module._buffers.items())
            if tensor is not None and key not in module._non_persistent_buffers_set
        ]


def join(path: str, name: str) -> str:
    """Return a dotted name below `path`, which is empty for the root module."""
    return f"{path}.{name}" if path else name
