"""Observes the kind of a layer on its modules and tensors. proto/recovery/kinds.py compares the kinds.

No configuration of a library is read, so every model is treated alike.
"""

from torch import nn

from holdfast.ckpt.universal.model_names import unwrapped
from holdfast.proto.planning.plan import NO_STATE
from holdfast.proto.recovery.kinds import FROZEN, SLICED

from ...base.recovery.averaging import kind_of
from ..layers.state import OUTSIDE, block_path, name_in_block
from ..parameters.registered import persistent_buffers
from ..parameters.slicing import slicing_of


def marked_kind(layer: nn.Module, model: nn.Module | None = None) -> str:
    """Return a layer's kind, with the marks that the planning of a rebuild needs. `model` is the one it belongs to."""
    tensors = [
        (name_in_block(layer, name), tensor.shape, tensor.dtype, tensor.requires_grad, bool(slicing_of(tensor)))
        for name, tensor in (*layer.named_parameters(), *persistent_buffers(layer))
    ]
    if not tensors:
        return NO_STATE
    extras = [tensor for tensor in tensors if tensor[0].startswith(OUTSIDE)]
    path = block_path(layer)
    block = model.get_submodule(path) if model is not None and path else layer
    kind = kind_of(block, [tensor for tensor in tensors if tensor not in extras], unwrapped(path), extras)
    is_sliced = any(map(slicing_of, layer.parameters()))
    has_frozen = not all(parameter.requires_grad for parameter in layer.parameters())
    return str(kind) + SLICED * is_sliced + FROZEN * has_frozen
