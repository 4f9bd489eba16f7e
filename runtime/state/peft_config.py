"""The configuration of a PEFT model, recorded in checkpoints so that `holdfast ckpt export` can write an adapter."""

from __future__ import annotations

import json
from typing import Any

from torch import nn


def adapter_config_json(model: nn.Module) -> str:
    """The adapter_config.json of a PeftModel with one adapter, plus the adapter's name; empty for any other model."""
    adapters: Any = getattr(model, "peft_config", None) if hasattr(type(model), "get_base_model") else None
    if not isinstance(adapters, dict) or len(adapters) != 1:
        return ""
    ((name, adapter),) = adapters.items()
    return json.dumps({**adapter.to_dict(), "inference_mode": True, "adapter_name": name}, default=_json_value)


def _json_value(value: object) -> object:
    """Sets are sorted so that every rank describes the model with the same text."""
    return sorted(value) if isinstance(value, (set, frozenset)) else str(value)
