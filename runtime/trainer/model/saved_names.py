"""Observes what a model's state_dict() calls each of its tensors, for exports and for weights from files.

state_dict() runs on tensors without memory, so a hook can neither copy a large model nor change its weights.

Snapshots and checkpoints identify a tensor by the path under which it is registered, whatever a hook calls it. Exports
follow hooks that only rename; a tensor that a hook drops or transforms keeps its path there.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn

from holdfast.ckpt.universal.model_names import unwrapped
from holdfast.proto.errors import ConfigError

from ...base.state.inspection import is_of
from ...base.state.trial_run import left_unchanged
from ..parameters.registered import buffer_places
from .traced_layout import ModelParts, join

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class SavedNames:
    """How the keys of state_dict() differ from the paths of the model's parameters and buffers."""

    renamed: dict[str, str] = field(default_factory=dict)
    """Path without torch's wrappers -> key. A tensor that is dropped or transformed is not listed."""
    attributes: list[tuple[str, str]] = field(default_factory=list)
    """The module path and the name of each saved tensor that is not training state."""


def observe_names(parts: ModelParts) -> SavedNames:
    """Call state_dict() once. If it needs real values, all tensors keep their paths."""
    with left_unchanged(parts.modules.values()):
        places = _replace_tensors(parts)
        try:
            state = parts.model.state_dict()
        except (RuntimeError, ValueError, TypeError, LookupError, AttributeError, AssertionError) as error:
            log.info("exports ignore the model's state_dict(), which fails on the meta device: %r", error)
            return SavedNames()
        keys: dict[object, list[str]] = {}
        for key, value in state.items():
            if isinstance(value, torch.Tensor) and value.is_meta and not key.endswith("_extra_state"):
                keys.setdefault(_view(value), []).append(unwrapped(key))
        paths: dict[object, list[str]] = {}
        for name, tensor in parts.named_with_aliases():
            paths.setdefault(_view(tensor), []).append(unwrapped(name))
    renamed: dict[str, str] = {}
    for view in (view for view in paths if view in keys):
        hidden = [path for path in paths[view] if path not in keys[view]]
        renamed.update(zip(hidden, [key for key in keys[view] if key not in paths[view]], strict=False))
    staying = {path for names in paths.values() for path in names} - renamed.keys()
    attributes = [place for place, tensor in places.items() if _view(tensor) in keys and _view(tensor) not in paths]
    spelled = {unwrapped(key): key for key in state}
    is_clear = staying.isdisjoint(renamed.values())
    return SavedNames({path: spelled[key] for path, key in renamed.items() if is_clear}, attributes)


def _replace_tensors(parts: ModelParts) -> dict[tuple[str, str], torch.Tensor]:
    """Put a tensor on the meta device in the place of each parameter, buffer and attribute, preserving ties."""
    made: dict[int, torch.Tensor] = {}
    places = {}
    for path, module in parts.modules.items():
        holders: list[dict[str, Any]] = [module._parameters, module._buffers, vars(module)]
        for held in holders:
            for key, value in held.items():
                if is_of(value, torch.Tensor):
                    blank = torch.empty(value.shape, dtype=value.dtype, device="meta")
                    blank = nn.Parameter(blank, value.requires_grad) if isinstance(value, nn.Parameter) else blank
                    held[key] = places[path, key] = made.setdefault(id(value), blank)
    return places


def _view(tensor: torch.Tensor) -> object:
    return tensor.untyped_storage()._cdata, tensor.storage_offset(), tensor.shape, tensor.stride(), tensor.dtype


@contextmanager
def refusing_other_state(parts: ModelParts, saved: SavedNames) -> Iterator[None]:
    """Raise ConfigError if a forward inside produces a tensor that state_dict() has and a recovery would lose."""
    before = {(path, key): getattr(parts.modules[path], key).detach().clone() for path, key in saved.attributes}
    yield
    for (path, key), value in before.items():
        now = getattr(parts.modules[path], key)
        if not (isinstance(now, torch.Tensor) and now.to(value.device).equal(value)):
            raise ConfigError(
                f"cannot snapshot {join(path, key)}, which the forward changes and state_dict() includes: register it "
                "as a persistent buffer"
            )
    for name in sorted(buffer_places(parts.model).keys() - parts.buffers.keys()):
        raise ConfigError(
            f"cannot restore the buffer {name}, which only the forward creates: give it a value in __init__(), or "
            "register it with persistent=False if it is a cache"
        )
