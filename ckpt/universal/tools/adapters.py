"""Checks whether PEFT adapters can be averaged.

An adapter's tensors are meaningful only together with its configuration. The same factors with a different `lora_alpha`
or `use_rslora` are a different update, although all shapes agree.

The two factors are averaged separately, which approximates the average update only for nearby checkpoints. Independent
adapters need `merge_and_unload()` first.
"""

import math
import re
from collections.abc import Sequence
from typing import Any, Final

import numpy as np

from ..accounting import CONFIGS
from ..dtype_conversion import FLOATS, convert
from ..errors import MappingError
from ..model import Checkpoint
from ..read import Reader

_Matrix = np.ndarray[Any, Any]
_BOOKKEEPING: Final = frozenset({"peft_version", "inference_mode", "auto_mapping", "merge_weights", "runtime_config"})
_DEFAULTS: Final = {
    "megatron_core": "megatron.core",
    "qalora_group_size": 16,
    "bias": "none",
    "init_lora_weights": True,
    "init_ia3_weights": True,
    "init_weights": True,
}
"""What PEFT assumes for a setting that an earlier release did not write. Any other such setting is switched off."""
_PROVENANCE: Final = frozenset({"base_model_name_or_path", "revision", "lora_dropout"})
"""Settings that may differ between compatible adapters: a base model has many paths, and dropout is training-only."""
_SETS: Final = frozenset(
    {"target_modules", "exclude_modules", "modules_to_save", "feedforward_modules", "target_parameters"}
)
"""PEFT saves these in arbitrary order."""

_FACTOR: Final = re.compile(r"(lora_(?:embedding_)?)A\b")
FACTOR_ERROR_MAX: Final = 0.25
"""Two independent adapters reach 0.7, and the checkpoints of one run mostly stay below 0.1."""


def factor_conflicts(sources: Sequence[Reader], weights: Sequence[float]) -> list[str]:
    """The loss of averaging LoRA's factors, if their product is far from the average of the sources' products."""
    error = 0.0
    size = 0.0
    for name, state in sources[0].checkpoint.states:
        keys = (name, state), (_FACTOR.sub(r"\1B", name), state)
        if state != "weight" or keys[0] == keys[1] or not all(_has(source, keys) for source in sources):
            continue
        downs, ups = ([_matrix(source, key) for source in sources] for key in keys)
        if len(downs[0]) != ups[0].shape[1]:
            continue
        up = np.hstack([weight * matrix for weight, matrix in zip(weights, ups, strict=True)])
        mean = np.average(downs, axis=0, weights=weights)
        size += _squared_product(up, np.vstack(downs))
        error += _squared_product(up, np.vstack([down - mean for down in downs]))
    if not error > FACTOR_ERROR_MAX**2 * size:
        return []
    return [
        f"the average of these LoRA factors misses the average update by {math.sqrt(error / size):.0%}: merge each "
        "adapter into its base model, and average those models"
    ]


def _has(source: Reader, keys: Sequence[tuple[str, str]]) -> bool:
    tensors = [source.checkpoint.states.get(key) for key in keys]
    return all(tensor is not None and tensor.dtype in FLOATS and len(tensor.shape) > 1 for tensor in tensors)


def _matrix(source: Reader, key: tuple[str, str]) -> _Matrix:
    tensor = source.checkpoint.tensor(*key)
    return convert(source.read(*key), tensor.dtype, "F64").reshape(tensor.shape[0], -1)


def _squared_product(up: _Matrix, down: _Matrix) -> float:
    """The squared norm of up @ down, which is too large to compute."""
    return float(np.sum((up.T @ up) * (down @ down.T)))


def adapter_conflicts(every: Sequence[Checkpoint]) -> list[str]:
    """The differences between the adapters' configurations that a user may accept with --allow-lossy.

    Raises:
        MappingError: They differ in a setting that changes what the tensors mean, or only some have a configuration.
    """
    configs = [_config(one) for one in every]
    places = [str(one.root) for one in every]
    if any(configs) and not all(configs):
        raise MappingError(
            "only some of the checkpoints have an adapter configuration",
            without=places[configs.index({})],
            next="restore its adapter_config.json, or leave it out",
        )
    lines = []
    for key in sorted({key for config in configs for key in config} - _BOOKKEEPING):
        values = [config.get(key, _DEFAULTS.get(key)) or None for config in configs]
        other = next((index for index, value in enumerate(values) if value != values[0]), None)
        if other is None:
            continue
        first, second = (f"{configs[index].get(key)!r} in {places[index]}" for index in (0, other))
        lines.append(f"the adapters differ in {key}: {first}, {second}")
        if key not in _PROVENANCE:
            raise MappingError(lines[-1], next="merge each adapter into its base model, and average those models")
    return lines


def canonical_config(value: Any) -> Any:
    """An adapter's configuration with its sets sorted; any other value unchanged."""
    if not is_peft_config(value):
        return value
    return value | {key: sorted(map(str, value[key])) for key in _SETS if isinstance(value.get(key), list)}


def is_peft_config(value: Any) -> bool:
    return isinstance(value, dict) and "peft_type" in value


def _config(checkpoint: Checkpoint) -> dict[str, Any]:
    found = (checkpoint.metadata.get(topic) for topic in reversed(CONFIGS))
    return next((canonical_config(config) for config in found if is_peft_config(config)), {})
