"""The configuration of a transformers or PEFT model, recorded so that `holdfast ckpt export` can write its folder.

Invariant: describing a model uses no network, and gives the same text on every rank.
"""

import json
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

from torch import Tensor, nn

from holdfast.ckpt.universal.accounting import ADAPTER, HELD_MODELS, MISREAD, SAVED_NAMES
from holdfast.ckpt.universal.model_names import unwrapped
from holdfast.proto import env
from holdfast.proto.errors import ConfigError

from .inspection import declared
from .saved_names import saved_names
from .transformers_names import misread, pretrained_in

_PROCESSING: Final = ("PreTrainedTokenizerBase", "ProcessorMixin", "ImageProcessingMixin", "FeatureExtractionMixin")


def configs_of(model: nn.Module) -> dict[str, str]:
    """Return the keys "config" and "model_topics" of the snapshot metadata. The latter is omitted if it is empty."""
    base: Any = model.get_base_model() if hasattr(type(model), "get_base_model") else model  # type: ignore[operator]
    is_transformers = callable(declared(vars(base).get("config"), "to_json_string"))
    adapters = getattr(model, "peft_config", None) if is_transformers or base is not model else None
    config: dict[str, Any] = {}
    topics: dict[str, Any] = {}
    if isinstance(adapters, dict) and len(adapters) == 1:
        config = _adapter_config(base, *next(iter(adapters.items())))
        resized = is_transformers and _may_be_resized(base, config.get("revision"))
        topics["adapter"] = {"injected": base is model, "resized": _embedding_names(model, base) if resized else []}
    elif is_transformers and base is model:
        config = json.loads(vars(base)["config"].to_json_string())
        config.pop("_attn_implementation_autoset", None)  # With it, transformers 4.51 loads with eager attention.
        config["architectures"] = [_class_name(base)]
        for kind in _own_classes(base):
            entry = {kind._auto_class: f"{kind.__module__.rpartition('.')[2]}.{kind.__name__}"}
            config["auto_map"] = (config.get("auto_map") or {}) | entry
        if dtype := next((p.dtype for p in model.parameters() if p.is_floating_point()), None):
            config["dtype"] = str(dtype).removeprefix("torch.")
        # Only an export needs this, so a release of transformers with other internals must not stop the job.
        with suppress(ConfigError, AttributeError, LookupError, RuntimeError, TypeError, ValueError):
            if pretrained_in(model) is model and (names := misread(model, named_tensors(model))):
                topics[MISREAD] = {"example": names[0]}
            if pretrained_in(model) is model and (saved := saved_names(model, named_tensors(model))):
                topics[SAVED_NAMES] = saved
    if declared(vars(base).get("generation_config"), "to_diff_dict"):
        settings = base.generation_config.to_diff_dict()
        topics["generation_config"] = {key: value for key, value in settings.items() if key != "compile_config"}
    found = {"config": json.dumps(config, default=_json_value) if config else ""}
    return found | ({"model_topics": json.dumps(topics, default=_json_value)} if topics else {})


def with_held_models(configs: dict[str, str], modules: Mapping[str, nn.Module]) -> dict[str, str]:
    """Add the outermost models of transformers or PEFT below the top. `modules` has all by path, parents first."""
    held: dict[str, Any] = {}
    for path, module in modules.items():
        if not _is_pretrained(module) or path.startswith(tuple(f"{outer}." for outer in held)):
            continue
        if not path:
            return configs
        with suppress(TypeError, ValueError):  # Only an export needs a configuration that JSON can hold.
            own = configs_of(module)
            held[path] = {"model_config": json.loads(own["config"]), **json.loads(own.get("model_topics", "{}"))}
    topics = json.loads(configs.get("model_topics", "{}")) | {HELD_MODELS: held}
    if any(ADAPTER in own for own in held.values()):  # The digests of the base go there, under the wrapper's names.
        topics.setdefault(ADAPTER, {})
    return configs | {"model_topics": json.dumps(topics)} if held else configs


def _is_pretrained(module: nn.Module) -> bool:
    return any(kind.__name__ in ("PreTrainedModel", "PeftModel") for kind in type(module).__mro__)


def with_problem_type(configs: dict[str, str], model: nn.Module) -> dict[str, str]:
    """Add what a classifier of transformers has set in its first forward pass. Pipelines choose their output by it.

    Other changes are not followed, because only some ranks may make them.
    """
    problem_type = declared(vars(model).get("config"), "problem_type")
    text = configs["config"]
    if not isinstance(problem_type, str) or '"architectures"' not in text or f'"{problem_type}"' in text:
        return configs
    return configs | {"config": json.dumps(json.loads(text) | {"problem_type": problem_type})}


def is_config(value: object) -> bool:
    """Whether it is the configuration of a transformers model, or of its generation."""
    classes = {kind.__name__ for kind in type(value).__mro__ if kind.__module__.startswith("transformers.")}
    return not classes.isdisjoint({"PretrainedConfig", "PreTrainedConfig", "GenerationConfig"})


def is_tokenizer(value: object) -> bool:
    """Whether it is a tokenizer or a processor of transformers."""
    classes = {kind.__name__ for kind in type(value).__mro__ if kind.__module__.startswith("transformers.")}
    return not classes.isdisjoint(_PROCESSING)


def for_export(tokenizers: Iterable[object], trainer: int, models: Iterable[object] = ()) -> None:
    """Have the checkpoints of the script's trainer carry the tokenizers that are not None, and its models' own code."""
    if os.environ.get("LOCAL_RANK") != "0" or env.SETUP_RECORDS not in os.environ:
        return
    given = [tokenizer for tokenizer in tokenizers if tokenizer is not None]
    roots = [model for model in models if isinstance(model, nn.Module)]
    classes = {kind for root in roots for part in root.modules() for kind in _own_classes(part)}
    if given or classes:
        from .tokenizer import save_companions

        save_companions(given, classes, trainer)


def _own_classes(model: nn.Module) -> list[Any]:
    """The classes of a model and its configuration whose code save_pretrained() copies. An adapter has none."""
    if not hasattr(type(model), "_auto_class") or "peft_config" in vars(model):
        return []
    own = next(kind for kind in type(model).__mro__ if not kind.__module__.startswith("torch.distributed."))
    classes = (type(vars(model).get("config")), own)
    return [kind for kind in classes if getattr(kind, "_auto_class", None) and kind.__module__ != "__main__"]


def named_tensors(model: nn.Module) -> dict[str, Tensor]:
    """A model's parameters and buffers, named without wrappers. Unlike state_dict(), it runs no hooks."""
    named = [*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False)]
    return {unwrapped(name): tensor for name, tensor in named}


def _class_name(model: nn.Module) -> str:
    """The name of the model's class before fully_shard() replaced it."""
    return type(model).__name__.removeprefix("FSDP")


def _adapter_config(base: nn.Module, name: str, adapter: Any) -> dict[str, Any]:
    """The adapter_config.json that PEFT would save, plus the adapter's name."""
    config = {**adapter.to_dict(), "inference_mode": True, "adapter_name": name}
    config["base_model_name_or_path"] = config.get("base_model_name_or_path") or vars(base).get("name_or_path") or None
    if config.get("task_type") is None:  # AutoPeftModel then needs the class.
        kind = next(kind for kind in type(base).__mro__ if kind.__name__ == _class_name(base))
        config["auto_mapping"] = {"base_model_class": kind.__name__, "parent_library": kind.__module__}
    return config


def _may_be_resized(base: Any, revision: str | None) -> bool:
    """Whether the vocabulary differs from the pretrained model's. Its config need not be in the default cache."""
    path, size = vars(base).get("name_or_path"), _vocabulary_size(base.config)
    if not path or size is None:
        return False
    revision = revision or getattr(base.config, "_commit_hash", None) or "main"
    with suppress(OSError, ValueError):
        pretrained = type(base.config).from_pretrained(path, revision=revision, local_files_only=True)
        return _vocabulary_size(pretrained) != size
    # resize_token_embeddings() sets this attribute of the model. The modules inside keep their first size.
    built = {vars(part)["vocab_size"] for part in base.modules() if part is not base and "vocab_size" in vars(part)}
    return built != {size} if built else "vocab_size" in vars(base)


def _vocabulary_size(config: Any) -> int | None:
    return getattr(getattr(config, "text_config", None) or config, "vocab_size", None)


def _embedding_names(model: nn.Module, base: Any) -> list[str]:
    """The parameters that resize_token_embeddings() replaces, under the names of the unwrapped model."""
    layers = []
    with suppress(NotImplementedError):
        layers = [base.get_input_embeddings(), base.get_output_embeddings()]
    held = {id(parameter) for layer in layers if layer is not None for parameter in layer.parameters()}
    names = [name for name, parameter in model.named_parameters(remove_duplicate=False) if id(parameter) in held]
    return [unwrapped(name) for name in names]


def _json_value(value: Any) -> object:
    if isinstance(value, (set, frozenset)):
        return sorted(value)
    return value.to_dict() if hasattr(value, "to_dict") else str(value)
