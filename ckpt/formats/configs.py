"""The config.json, generation_config.json and adapter_config.json of Hugging Face folders."""

import re
from typing import Any, Final

from holdfast.proto.units import format_size

from ..dtypes import TORCH_NAMES
from ..remote.location import Place
from ..universal.accounting import ADAPTER, BASE_DIGESTS, CONFIGS, FRAMEWORK, framework_of
from ..universal.disk import explained
from ..universal.errors import CorruptError, UnsupportedError
from ..universal.jsonio import parse_saved
from ..universal.model import Checkpoint
from ..universal.tools.adapters import is_peft_config

MODEL_CONFIG: Final = "config.json"
ADAPTER_CONFIG: Final = "adapter_config.json"
GENERATION_CONFIG: Final = "generation_config.json"
ADAPTER_NAME: Final = "adapter_name"
"""Key added to the adapter's config by a job that saves a complete PeftModel, whose tensor names contain it."""
JSON_BYTES_MAX: Final = 256 << 20
_DTYPE_KEYS: Final = ("dtype", "torch_dtype")


def read_json(root: Place, name: str) -> Any:
    """Parse a JSON file that a framework or a user wrote."""
    with explained(root / name, "reading a JSON file"):
        if (root / name).stat().st_size > JSON_BYTES_MAX:
            raise UnsupportedError(f"the JSON file is larger than {format_size(JSON_BYTES_MAX)}", file=name)
        return parse_saved((root / name).read_bytes(), name)


def adapter_config(checkpoint: Checkpoint) -> dict[str, Any] | None:
    """The PEFT config. A Holdfast job stores it as its model's config."""
    found = checkpoint.metadata.get("adapter_config")
    configs = (checkpoint.metadata.get(topic) for topic in CONFIGS)
    return found if isinstance(found, dict) else next((config for config in configs if is_peft_config(config)), None)


def model_config(checkpoint: Checkpoint) -> Any:
    """The value of config.json, or None."""
    found = checkpoint.metadata.get("model_config")
    return None if is_peft_config(found) else found


def adapter_name(checkpoint: Checkpoint) -> str:
    """The name under which the adapter was added to its model."""
    return str((adapter_config(checkpoint) or {}).get(ADAPTER_NAME, "default"))


def adapter_facts(checkpoint: Checkpoint) -> dict[str, Any]:
    """The topic ADAPTER. Raises CorruptError."""
    facts = checkpoint.metadata.get(ADAPTER, {})
    lists = [facts.get(key, []) for key in ("trained", "resized")] if isinstance(facts, dict) else [None]
    if not all(isinstance(names, list) and all(isinstance(name, str) for name in names) for names in lists):
        raise CorruptError("the description of the adapter cannot be read", topic=ADAPTER)
    digests = facts.get(BASE_DIGESTS, {})
    if not isinstance(digests, dict) or not all(map(_has_ranges, digests.values())):
        raise CorruptError("the digests of the adapter's base model cannot be read", topic=ADAPTER)
    return dict(facts)


def _has_ranges(digests: object) -> bool:
    return isinstance(digests, dict) and all(re.fullmatch(r"\d{1,18}:\d{1,18}", text) for text in digests)


def is_peft_model(checkpoint: Checkpoint) -> bool:
    """Whether the tensors are named as in a complete model with an adapter, that is, with the adapter's name."""
    adapter = adapter_name(checkpoint)
    if framework_of(checkpoint) and checkpoint.metadata[FRAMEWORK].get("adapter"):
        return False
    if ADAPTER_NAME in (adapter_config(checkpoint) or {}):
        return True
    return any(name.startswith("base_model.") and adapter in name.split(".") for name, _ in checkpoint.states)


def is_adapter(checkpoint: Checkpoint) -> bool:
    """Whether the tensors are those of an adapter file."""
    if framework_of(checkpoint) and checkpoint.metadata[FRAMEWORK].get("adapter"):
        return True
    return adapter_config(checkpoint) is not None and not is_peft_model(checkpoint)


def with_dtype(config: Any, dtype: str, *, add: bool = False) -> Any:
    """Return the config with the weights' dtype set, also in submodels. With `add`, a missing key is added."""
    if not isinstance(config, dict):
        return config
    found = {key: with_dtype(item, dtype) if _is_submodel(key, item) else item for key, item in config.items()}
    keys = [key for key in _DTYPE_KEYS if isinstance(config.get(key), str)]
    if add and not keys and "model_type" in config:
        keys = [key for key in _DTYPE_KEYS if key in config] or ["dtype"]
    return found | dict.fromkeys(keys, TORCH_NAMES[dtype])


def _is_submodel(key: str, item: Any) -> bool:
    return isinstance(item, dict) and key != "quantization_config" and (key.endswith("_config") or "model_type" in item)
