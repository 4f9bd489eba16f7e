"""Asks transformers' own tables how from_pretrained() renames, joins and splits the tensors of a folder."""

import copy
import sys
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import nn

from ..compat.features import SAVED_NAMES
from ..compat.framework_tables import TRANSFORMERS


@dataclass(slots=True)
class Conversion:
    """How saved tensors become one or more tensors of a model, the first of which is `target`."""

    model: Any
    target: str
    converter: Any
    """None if the tensor is only renamed."""
    sources: dict[str, str] = field(default_factory=dict)
    """The saved names, each with the converter's pattern that it matches."""

    def run(self, read: Callable[[str], torch.Tensor]) -> dict[str, torch.Tensor]:
        """Return the model's tensors. `read` returns a saved one."""
        converter = copy.deepcopy(self.converter)
        for name, pattern in self.sources.items():
            converter.add_tensor(self.target, name, pattern, partial(read, name))
        made = converter.convert(self.target, model=self.model, config=self.model.config)
        return {name: value[0] if isinstance(value, list) else value for name, value in made.items()}


def pretrained_in(module: nn.Module) -> Any:
    """Return the outermost transformers model in a module, or None. Releases before 5 have no tables."""
    if "transformers.core_model_loading" not in sys.modules:
        return None
    kind = getattr(sys.modules.get("transformers.modeling_utils"), "PreTrainedModel", ())
    return next((part for part in module.modules() if isinstance(part, kind)), None)


def conversions(model: Any, own: Iterable[str], saved: Iterable[str]) -> list[Conversion]:
    """Return what from_pretrained() would change among the `saved` names. `own` are the model's."""
    TRANSFORMERS.require(SAVED_NAMES)
    from transformers import conversion_mapping, core_model_loading

    loading: Any = core_model_loading
    table = conversion_mapping.get_model_conversion_mapping(model)
    renamings = [rule for rule in table if isinstance(rule, loading.WeightRenaming)]
    converters = [rule for rule in table if isinstance(rule, loading.WeightConverter)]
    by_pattern = {pattern: rule for rule in converters for pattern in rule.source_patterns}
    known = dict.fromkeys(own, True)
    found: dict[str, Conversion] = {}
    for name in sorted(saved, key=loading.dot_natural_key):
        target, pattern = loading.rename_source_key(name, renamings, converters, model.base_model_prefix, known)
        if target in known and (pattern or target != name):
            found.setdefault(target, Conversion(model, target, by_pattern.get(pattern))).sources[name] = pattern
    return list(found.values())


def complete_shape(tensor: torch.Tensor) -> tuple[int, ...]:
    """Return a tensor's shape, which ZeRO-3 stores in an attribute."""
    return tuple(getattr(tensor, "ds_shape", tensor.shape))


def misread(model: Any, own: Mapping[str, torch.Tensor]) -> list[str]:
    """Return the model's tensors that from_pretrained() would take for saved ones, and so rename or change."""
    found = []
    for rule in conversions(model, own, own):
        given = {name: torch.empty(complete_shape(own[name]), device="meta") for name in rule.sources}
        try:
            made = rule.run(given.__getitem__) if rule.converter else {}
        except RuntimeError, ValueError, LookupError:
            made = {}
        found += [name for name in given if made.get(name) is not given[name]]
    return found
