"""Checks whether PEFT adapters can be averaged. No I/O.

An adapter's tensors are meaningful only together with its configuration. The same factors with a different `lora_alpha`
or `use_rslora` are a different update, although all shapes agree.

The two factors are averaged separately, which approximates the average update only for nearby checkpoints. Independent
adapters need `merge_and_unload()` first.
"""

from collections.abc import Sequence
from typing import Any, Final

from ..accounting import CONFIGS
from ..errors import MappingError
from ..model import Checkpoint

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

FACTORS: Final = (
    "LoRA factors are averaged separately: the update is (sum of w*B)(sum of w*A), and the average of A and of B does "
    "not give the average of the products B*A. The difference is small only if the adapters are close, as within one "
    "run; for the average of the products, merge each adapter into its base model first"
)


def lora_note(checkpoint: Checkpoint) -> str:
    """Return the warning about averaging low-rank factors, or "" if the checkpoint has none."""
    names = [name.lower() for name, _ in checkpoint.states]
    return FACTORS if any("lora_a" in name or "lora_embedding_a" in name for name in names) else ""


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
