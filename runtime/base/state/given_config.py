"""Describes the transformers model of which a script protects only parts, from the configuration that it passes."""

import json
import sys
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import nn

from holdfast.ckpt.universal.accounting import HELD_MODELS

from .model_configs import configs_of


def described(configs: Sequence[Any], modules: Iterable[nn.Module]) -> dict[str, str]:
    """Like configs_of(), for the complete model. `configs` may include that of its generation."""
    found = {"config": ""}
    topics = {}
    dtypes = (parameter.dtype for module in modules for parameter in module.parameters())
    dtype = next((dtype for dtype in dtypes if dtype.is_floating_point), None)
    for config in configs:
        if not hasattr(config, "model_type"):
            topics["generation_config"] = json.loads(config.to_json_string(ignore_metadata=True))
            continue
        values = json.loads(config.to_json_string())
        values.pop("_attn_implementation_autoset", None)
        found["config"] = json.dumps(values | ({"dtype": str(dtype).removeprefix("torch.")} if dtype else {}))
        topics = _topics(config) | topics | {HELD_MODELS: {}}
    return found | ({"model_topics": json.dumps(topics)} if topics else {})


def _topics(config: Any) -> dict[str, Any]:
    """How save_pretrained() would convert the tensors. An empty model shows that, if its class is known."""
    kind = getattr(sys.modules["transformers"], next(iter(config.architectures or ()), ""), None)
    if kind is None or not isinstance(config, kind.config_class):
        return {}
    with torch.random.fork_rng(devices=[]), torch.device("meta"):
        model = kind(type(config).from_dict(config.to_dict()))  # This copy asks for no special attention kernel.
    topics: dict[str, Any] = json.loads(configs_of(model).get("model_topics", "{}"))
    topics.pop("generation_config", None)  # It would have the defaults, and not the pretrained model's settings.
    return topics
