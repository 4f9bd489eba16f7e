"""Observes the kind of a layer on its modules and tensors. proto/recovery/kinds.py compares the kinds.

No configuration of a library is read, so every model is treated alike.
"""

from __future__ import annotations

import hashlib
import re
from typing import Final

from torch import nn

from holdfast.ckpt.universal.model_names import unwrapped
from holdfast.proto.planning.plan import NO_STATE
from holdfast.proto.recovery.kinds import FROZEN, SLICED, Kind, component_of

from ..layers.state import OUTSIDE, block_path, name_in_block
from ..parameters.registered import persistent_buffers
from ..parameters.slicing import slicing_of

_NO_ROLE: Final = re.compile(r"^_|^training$|(^|_)(i|id|idx|index|num|number|depth|name|prefix|layer)$")
"""Attributes that are private, or that only number or name a block."""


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
    modules = {unwrapped(name): module for name, module in block.named_modules()}  # without torch's wrappers
    kind = Kind(
        block=_hash([type(modules[""]).__name__, *(tensor for tensor in tensors if tensor not in extras)]),
        component=_hash(component_of(unwrapped(path))) if path else "",
        role=_hash([_settings(module) for module in modules.values() if next(module.parameters(), None) is not None]),
        extras=_hash(extras) if extras else "",
    )
    is_sliced = any(map(slicing_of, layer.parameters()))
    has_frozen = not all(parameter.requires_grad for parameter in layer.parameters())
    return str(kind) + SLICED * is_sliced + FROZEN * has_frozen


def _settings(module: nn.Module) -> tuple[str, list[tuple[str, int | str]]]:
    """Return a module's class, flags, sizes and names of modes. Floats are left out: rates often grow with depth."""
    plain = [(name, value) for name, value in vars(module).items() if isinstance(value, (int, str))]
    return type(module).__name__, sorted(setting for setting in plain if not _NO_ROLE.search(setting[0]))


def _hash(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:8]
