"""Asks transformers which weights from_pretrained() would not find, by loading empty tensors on the meta device.

Invariants: only transformers' own classes are built, and nothing is downloaded. torch and transformers take seconds to
import, so a checkpoint that is not in doubt never gets that far.
"""

import contextlib
import io
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Final

from ..universal.accounting import HELD_MODELS
from ..universal.declared_ties import architecture_of
from ..universal.model import Checkpoint
from ..universal.saved_names.releases import current_name, is_saved_form

Shapes = Mapping[str, tuple[int, ...]]
_KERNELS: Final = {"attn_implementation": "eager", "experts_implementation": "eager"}
"""A configuration may name kernels that are not installed, or that are on the Hub."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """What the loader makes of a folder's tensors."""

    unloaded: tuple[str, ...] = ()
    """The model's tensors that are missing or have another shape."""
    unchecked: str = ""
    """Why the loader could not be asked."""


def is_in_doubt(checkpoint: Checkpoint) -> bool:
    """Whether it has a configuration of transformers that was not taken from the very model that was saved."""
    if "model_type" not in checkpoint.topic("model_config"):
        return False
    is_foreign = bool(checkpoint.topic("source").get("framework"))
    return HELD_MODELS in checkpoint.metadata or (is_foreign and not is_saved_form(checkpoint))


def verdict_on(checkpoint: Checkpoint, shapes: Shapes) -> Verdict:
    """Load tensors of these names and shapes into the model that the checkpoint's configuration describes."""
    config = checkpoint.topic("model_config")
    if '"auto_map"' in json.dumps(config):
        return Verdict(unchecked="that would run the checkpoint's own code")
    if "quantization_config" in config:
        return Verdict(unchecked="the model is quantized")
    if not (find_spec("transformers") and find_spec("torch")):
        return Verdict(unchecked="transformers is not installed")
    try:
        return _offline(architecture_of(checkpoint), config, shapes)
    except Exception as error:  # Any of a model's constructors may raise it, for a configuration of another release.
        return Verdict(unchecked=f"transformers cannot build the model ({' '.join(str(error).split())[:200]})")


def _offline(architecture: str, config: Mapping[str, Any], shapes: Shapes) -> Verdict:
    from unittest.mock import patch

    transformers = import_module("transformers")
    # Without a class, the loader of any of this type's models needs at least the tensors of the base model.
    name = architecture or import_module("transformers.models.auto.modeling_auto").MODEL_MAPPING_NAMES.get(
        config["model_type"], config["model_type"]
    )
    kind = getattr(transformers, name, None)
    if not (isinstance(kind, type) and issubclass(kind, transformers.PreTrainedModel)):
        return Verdict(unchecked=f"transformers {transformers.__version__} has no model {name}")
    with (
        patch("huggingface_hub.constants.HF_HUB_OFFLINE", True),
        patch("transformers.utils.hub._is_offline_mode", True, create=True),  # transformers 4 has its own flag.
        contextlib.redirect_stderr(io.StringIO()),  # It would show a progress bar.
    ):
        return Verdict(unloaded=_unloaded(kind, config, shapes))


def _unloaded(kind: Any, config: Mapping[str, Any], shapes: Shapes) -> tuple[str, ...]:
    torch = import_module("torch")
    values = json.loads(json.dumps(config)) | {"use_pretrained_backbone": False}
    with torch.device("meta"):
        model = kind(kind.config_class.from_dict(values, **_KERNELS))
        empty = {name: torch.empty(shape) for name, shape in shapes.items()}
    model.tie_weights()
    own = model.state_dict(keep_vars=True)
    loaded = {id(own[name]) for name in _loaded_names(model, empty)}
    optional = "|".join(model._keys_to_ignore_on_load_missing or ["(?!)"])
    lacking = (name for name, tensor in own.items() if tensor.is_floating_point() and id(tensor) not in loaded)
    return tuple(name for name in lacking if not re.search(optional, name))


def _loaded_names(model: Any, empty: dict[str, Any]) -> set[str]:
    """Return the model's tensors that get a value. from_pretrained() itself would need accelerate, and load kernels."""
    own = model.state_dict()
    if not find_spec("transformers.core_model_loading"):
        return _loaded_by_release_4(model, own, empty)
    rules = import_module("transformers.conversion_mapping").get_model_conversion_mapping(model)
    how = import_module("transformers.modeling_utils").LoadStateDictConfig(
        device_map={"": "meta"}, weight_mapping=rules
    )
    info = import_module("transformers.core_model_loading").convert_and_load_state_dict_in_model(model, empty, how)[0]
    return set(own.keys() - info.missing_keys - {name for name, *_ in info.mismatched_keys})


def _loaded_by_release_4(model: Any, own: dict[str, Any], empty: dict[str, Any]) -> set[str]:
    """transformers 4 only renames tensors, and adds or removes the base model's prefix."""
    prefix = f"{model.base_model_prefix}."
    found = set()
    for saved, tensor in empty.items():
        rules = getattr(model, "_checkpoint_conversion_mapping", {}).items()
        name = next((re.sub(old, new, saved) for old, new in rules if re.search(old, saved)), current_name(saved))
        spellings = own.keys() & {saved, name, prefix + name, name.removeprefix(prefix)}
        found |= {spelling for spelling in spellings if own[spelling].shape == tensor.shape}
    return found
