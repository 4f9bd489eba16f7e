"""Presents a folder of save_pretrained() under the names that the model has in memory.

transformers saves fused experts one by one, and many vision-language models under earlier names. A renamed tensor is
read in place. A joined or split one has no slabs, and is computed when it is read, one at a time.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final

import torch
from torch import nn

from holdfast.ckpt.dtypes import FROM_TORCH
from holdfast.ckpt.universal.accounting import SAVED_NAMES
from holdfast.ckpt.universal.model import Checkpoint, Region, TensorState
from holdfast.ckpt.universal.read import Reader
from holdfast.proto.errors import ConfigError

from ..base.state.model_configs import named_tensors
from ..base.state.owner import MODEL_STATES
from ..base.state.tensor_views import STORED, bytes_of, read_tensor
from ..base.state.transformers_names import Conversion, conversions, pretrained_in

_PRETRAINED: Final = ("trainer", "transformers", "safetensors")


@dataclass(slots=True)
class Converted:
    """A checkpoint before and after the conversion."""

    source: Checkpoint
    checkpoint: Checkpoint
    computed: dict[str, Conversion] = field(default_factory=dict)


def convert(checkpoint: Checkpoint, modules: Iterable[nn.Module], where: str) -> Converted:
    """Convert for the first transformers model that needs it. Raises ConfigError if the tensors do not fit."""
    saved = {name: tensor for (name, state), tensor in checkpoint.states.items() if state in MODEL_STATES}
    source = checkpoint.topic("source")
    is_pretrained = (
        source.get("framework") in _PRETRAINED or SAVED_NAMES in source
    ) and "model_config" in checkpoint.metadata
    for model in filter(None, map(pretrained_in, modules)):
        own = set(named_tensors(model))
        if not is_pretrained and own.issuperset(saved):
            continue
        planned = conversions(model, own, saved)
        # Elsewhere, a state dict may have a wrapper's prefix, which looks like one of the earlier names.
        is_wrapped = not is_pretrained and all(name.partition(".")[2] in own for name in saved)
        if planned and not is_wrapped and (is_pretrained or any(rule.sources.keys() - own for rule in planned)):
            return _converted(checkpoint, saved, planned, where)
    return Converted(checkpoint, checkpoint)


def _converted(
    checkpoint: Checkpoint, saved: Mapping[str, TensorState], planned: list[Conversion], where: str
) -> Converted:
    renamed = {name: rule.target for rule in planned if rule.converter is None for name in rule.sources}
    consumed = {saved[name].key for rule in planned if rule.converter is not None for name in rule.sources}
    tensors = [
        replace(t, name=renamed.get(t.name, t.name)) for t in checkpoint.states.values() if t.key not in consumed
    ]
    computed: dict[str, Conversion] = {}
    for rule in (rule for rule in planned if rule.converter is not None):
        try:
            made = rule.run(lambda name: torch.empty(saved[name].shape, dtype=STORED[saved[name].dtype], device="meta"))
        except (RuntimeError, ValueError, LookupError) as error:
            why = " ".join(str(error).split())[:200]
            raise ConfigError(f"transformers cannot build {rule.target} from the tensors of {where}: {why}") from None
        tensors += [
            TensorState(name, "weight", FROM_TORCH[str(t.dtype).removeprefix("torch.")], tuple(t.shape))
            for name, t in made.items()
        ]
        computed |= dict.fromkeys(made, rule)
    result = replace(
        checkpoint,
        states={tensor.key: tensor for tensor in tensors},
        aliases={alias: renamed.get(name, name) for alias, name in checkpoint.aliases.items()},
        groups=tuple(replace(g, params=tuple(renamed.get(n, n) for n in g.params)) for g in checkpoint.groups),
        steps={renamed.get(name, name): step for name, step in checkpoint.steps.items()},
    )
    return Converted(checkpoint, result, computed)


class ConvertingReader(Reader):
    """Reads a checkpoint in which the tensors `names` stand for computed tensors of `converted`."""

    def __init__(self, checkpoint: Checkpoint, converted: Converted, names: Mapping[tuple[str, str], str]) -> None:
        super().__init__(checkpoint)
        self._pool = None  # _fill() is not thread-safe
        self._pretrained = converted
        self._names = names
        self._last: dict[str, torch.Tensor] = {}

    def _tasks(self, tensor: TensorState, region: Region | None, out: memoryview) -> list[Callable[[], None]]:
        if tensor.key not in self._names:
            return super()._tasks(tensor, region, out)
        return [partial(self._fill, self._names[tensor.key], region, out)] if out else []

    def _fill(self, name: str, region: Any, out: memoryview) -> None:
        if name not in self._last:
            self._last = {}
            with Reader(self._pretrained.source) as reader:
                self._last = self._pretrained.computed[name].run(lambda saved: read_tensor(reader, saved, "weight"))
        part = self._last[name]
        if region and isinstance(region[0], int):
            part = part.reshape(-1)[slice(*region)]
        elif region:
            part = part[tuple(slice(*bounds) for bounds in region)]
        out[:] = bytes_of(part.contiguous())
