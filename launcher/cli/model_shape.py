"""Reads the sizes of a transformers model from its config. No weights are loaded, and no code from a hub is run."""

import copy
import difflib
import inspect
import math
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs import limits
from holdfast.proto.inputs.text import read_json
from holdfast.proto.inputs.values import parse_path
from holdfast.proto.log import terminal
from holdfast.proto.planning.memory import ModelShape, Part

_KEYS_MAX: Final = 16
"""Each unknown key costs one more construction of the model."""
_DESCRIPTIVE: Final = r"_.*|auto_map|model_type|use_cache|\w+_(version|token_id)"
"""Keys that no one expects to change a model's size."""


def read_shape(source: str) -> ModelShape:
    """`source` is a config.json, its folder, or a name on the Hugging Face Hub. Raises ConfigError."""
    path, settings = parse_path(source), None
    if os.path.exists(path) or path.suffix == ".json" or not re.fullmatch(r"\w[\w.-]*(/[\w.-]+)?", source):
        settings = read_json(path / "config.json" if os.path.isdir(path) else path)
        if not isinstance(settings, dict) or "model_type" not in settings:
            raise ConfigError(f'{source} has no "model_type": pass the config.json of a transformers model')
    try:
        import transformers
    except ImportError:
        raise ConfigError("reading a model's config needs transformers: pip install transformers") from None
    try:
        settings = settings or transformers.PretrainedConfig.get_config_dict(source)[0]
        if (kind := settings.get("model_type")) not in transformers.CONFIG_MAPPING:
            raise ValueError(f"transformers {transformers.__version__} has no model_type {limits.excerpt(kind)}")
        config, shape = _build(settings)
    except Exception as error:  # A model may reject its config with any exception.
        why = " ".join(str(error).split())[:240]
        raise ConfigError(f"cannot build a causal language model from {source}: {why}") from None
    if ignored := list(_ignored_keys(settings, config, shape)):
        terminal.warning(f"{kind} has no such setting, so the estimate ignores: {', '.join(ignored)}")
    return shape


def _build(settings: dict[str, Any]) -> tuple[Any, ModelShape]:
    import torch
    import transformers

    config = transformers.AutoConfig.for_model(**copy.deepcopy(settings))
    if not 1 <= config.get_text_config().num_hidden_layers <= limits.LAYERS:
        raise ValueError(f"the number of layers must be from 1 to {limits.LAYERS}")
    factory: Any = transformers.AutoModelForCausalLM
    with torch.device("meta"):
        return config, shape_of(factory.from_config(config, trust_remote_code=False))


def _ignored_keys(settings: dict[str, Any], config: Any, shape: ModelShape) -> Iterator[str]:
    """Yield the keys that the config's class does not declare, and without which the model has the same sizes."""
    for section in ("", *(name for name in config.sub_configs if isinstance(settings.get(name), dict))):
        part = getattr(config, section) if section else config
        values = settings[section] if section else settings
        kinds: tuple[Any, ...] = type(part).__mro__
        declared = {name for kind in kinds for name in inspect.signature(kind.__init__).parameters}
        unknown = [key for key in values if key in vars(part) and key not in declared and not hasattr(type(part), key)]
        for key in [key for key in unknown if not re.fullmatch(_DESCRIPTIVE, key)][:_KEYS_MAX]:
            rest = {name: value for name, value in values.items() if name != key}
            with suppress(AttributeError, LookupError, TypeError, ValueError):  # The model needs the key.
                if _build({**settings, section: rest} if section else rest)[1] == shape:
                    near = difflib.get_close_matches(key, sorted(declared - values.keys()), n=1)
                    yield f"{section}.{key}".removeprefix(".") + "".join(f" (did you mean {name}?)" for name in near)


def shape_of(model: Any) -> ModelShape:
    """Group the parameters into layers. A module in the model's own plan counts as sliceable without a trial."""
    config = model.config.get_text_config()
    lists = {path: one for path, one in model.named_modules() if type(one).__name__ == "ModuleList"}
    path = max(lists, key=lambda path: _count(lists[path]))
    plan = {**(model.tp_plan or {}), **(getattr(model, "ep_plan", None) or {})}
    blocks = [_parts(block, f"{path}.*", plan, config) for block in lists[path]]
    embeddings = model.get_input_embeddings()
    tied = embeddings.weight.numel() if model.get_output_embeddings().weight is embeddings.weight else 0
    head = _count(model) - _count(lists[path]) - _count(embeddings) + tied
    return ModelShape([[Part(_count(embeddings))], *blocks, [Part(head)]], tied, config.hidden_size, config.vocab_size)


def _parts(block: Any, prefix: str, plan: dict[str, str], config: Any) -> list[Part]:
    parts = [Part(0, 4 * config.hidden_size)]  # the inputs of the norms
    for name, weight in block.named_parameters():
        path = name.rpartition(".")[0]
        style, parent = plan.get(f"{prefix}.{path}", ""), block.get_submodule(path.rpartition(".")[0])
        width, activations = 1, 3 * len(weight) // 2 if weight.dim() == 2 else 0
        if hasattr(block.get_submodule(path), "num_experts") and weight.dim() == 3:
            activations = 2 * weight.shape[1] * getattr(config, "num_experts_per_tok", 1)
        choices = 0
        if style.endswith("_experts"):
            choices = getattr(config, "num_experts_per_tok", None) or 1
            width = len(weight)
        elif style == "colwise" or (style == "rowwise" and weight.dim() == 2):
            width = weight.shape[style == "rowwise"]
            if "Attention" in type(parent).__name__:
                width = math.gcd(width, getattr(config, "num_key_value_heads", None) or config.num_attention_heads)
        attention = len(weight) if path.endswith(("q_proj", "q_b_proj")) and weight.dim() == 2 else 0
        parts.append(Part(weight.numel(), activations, width, choices, attention))
    return parts


def _count(module: Any) -> int:
    return sum(weight.numel() for weight in module.parameters())
