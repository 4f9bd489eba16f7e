"""Presents a split model's layers as modules, for the optimizer, snapshots, checkpoints and migration.

Each layer is a view of the model's module tree that contains only the tensors that the layer uses, under the model's
own names. Subtrees that belong to one layer are the model's own modules; the modules above them are empty shells. A
parameter that several layers use appears in each under its first name, which makes it a tied weight
(layers/tied_weights.py).
"""

from collections.abc import Mapping
from typing import Any

from torch import nn

from ..layers.attributes import extra_state_of, has_extra_state, load_extra_state
from .components import UnusedTensors
from .traced_layout import ModelParts, Trace, join


class ModelLayer(nn.Module):
    """The state of one layer. It is never called: the model's own forward runs the layer (stage.py)."""

    def __init__(self, block: str) -> None:
        super().__init__()
        self.block_prefix = f"{block}." if block else ""
        """The prefix of its block's tensor names. Removing it gives identical blocks identical names."""


class _ExtraState(ModelLayer):
    """A shell of a module that has extra state."""

    def __init__(self, block: str, real: nn.Module) -> None:
        super().__init__(block)
        self._real = (real,)  # in a tuple, so that it is not a submodule

    def get_extra_state(self) -> Any:
        return extra_state_of(self._real[0])

    def set_extra_state(self, state: Any) -> None:
        load_extra_state(self._real[0], state)


def make_layers(parts: ModelParts, trace: Trace) -> list[ModelLayer]:
    """Return one module per layer. The `users` of `trace` are those of components.users_of()."""
    users = trace.users
    unused = UnusedTensors(parts, trace.calls)
    own: dict[str, set[int]] = {}  # module path -> layers that use its own tensors
    below: dict[str, set[int]] = {}  # the same, including submodules; contains -1 if something in it is an alias
    for path, module in reversed(parts.modules.items()):
        names = [parts.parameter_names[id(p)] for p in module._parameters.values() if p is not None]
        names += [join(path, key) for key in module._buffers if join(path, key) in parts.buffers]
        own[path] = {layer for name in names for layer in users[name]}
        if has_extra_state(module) and not own[path]:
            own[path] = {unused.layer_of_block(path) or 0}
        aliased = any(
            p is not None and parts.parameter_names[id(p)] != join(path, key) for key, p in module._parameters.items()
        )
        aliased |= any(m is not None and parts.paths[id(m)] != join(path, key) for key, m in module._modules.items())
        children = [below[join(path, key)] for key in module._modules if join(path, key) in below]
        below[path] = own[path].union(*children, {-1} if aliased else ())
    blocks = ["", *trace.calls, ""]
    return [_view(parts, "", layer, block, users, own, below) for layer, block in enumerate(blocks)]


def _view(
    parts: ModelParts,
    path: str,
    layer: int,
    block: str,
    users: Mapping[str, frozenset[int]],
    own: Mapping[str, set[int]],
    below: Mapping[str, set[int]],
) -> ModelLayer:
    real = parts.modules[path]
    shell = _ExtraState(block, real) if has_extra_state(real) and layer == min(own[path]) else ModelLayer(block)
    for key, parameter in real._parameters.items():
        if layer in users.get(join(path, key), ()):
            shell._parameters[key] = parameter
    if any(layer in users.get(join(path, key), ()) for key in real._buffers):
        # Share the dictionary, because a forward pass may replace a buffer with another tensor.
        shell._buffers = real._buffers
        # Other layers' buffers are not this layer's state, because its copies of them may be stale.
        shell._non_persistent_buffers_set = {
            key for key in real._buffers if layer not in users.get(join(path, key), ())
        }
    for key, child in real._modules.items():
        layers = below.get(join(path, key), set())
        if layers == {layer}:
            shell._modules[key] = child
        elif layer in layers:
            shell._modules[key] = _view(parts, join(path, key), layer, block, users, own, below)
    return shell
