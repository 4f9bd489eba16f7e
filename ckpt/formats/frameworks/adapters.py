"""Extracts a PEFT adapter from the checkpoint of a complete model, under the names that PEFT's own files use.

Invariant: the adapter includes every tensor that is known to differ from the pretrained base model.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, Final

import xxhash

from ...universal.accounting import ADAPTER, BASE_DIGESTS, HELD_MODELS, is_private
from ...universal.errors import UsageError
from ...universal.model import Checkpoint, Region, TensorState
from ...universal.read import Reader
from ...universal.view import View, blocks, is_optimizer
from ..configs import ADAPTER_NAME, adapter_config, adapter_facts, adapter_name, is_peft_model

EXTRACTED: Final = ("LORA", "IA3")
"""The PEFT methods that save the adapter's parameters unchanged. Other methods compute what they save."""
_OF_MODEL: Final = ("weight", "buffer")
_STATISTICS: Final = (".running_mean", ".running_var", ".num_batches_tracked")
"""Batch normalization updates these even in a frozen model."""
_RANDOM_RESIDUAL: Final = r"pissa_niter_\d+"
"""Initializations that change the base weights in a way that loading the adapter does not repeat."""


def with_trained_names(checkpoint: Checkpoint) -> Checkpoint:
    """Record which tensors of a model with an adapter were trained, while its optimizer still shows that."""
    facts = adapter_facts(checkpoint)
    is_held = {ADAPTER, HELD_MODELS} <= checkpoint.metadata.keys()
    if "trained" in facts or not (is_held or (adapter_config(checkpoint) is not None and is_peft_model(checkpoint))):
        return checkpoint
    tensors = checkpoint.states.values()
    if checkpoint.groups:
        # An optimizer may hold frozen parameters too. They have no state, if the optimizer keeps any.
        stepped = {*checkpoint.steps, *(tensor.name for tensor in tensors if is_optimizer(tensor))}
        trained = set()
        for group in checkpoint.groups:
            stateful = "betas" in group.hyper or stepped.intersection(group.params)
            trained |= stepped.intersection(group.params) if stateful else set(group.params)
    elif any(tensor.role == "frozen" for tensor in tensors):
        trained = {tensor.name for tensor in tensors if tensor.role == "param"}
    else:
        return checkpoint
    adapter = adapter_name(checkpoint)
    facts = {**facts, "trained": sorted(name for name in trained if adapter not in name.split("."))}
    return replace(checkpoint, metadata={**checkpoint.metadata, ADAPTER: facts})


class AdapterView(View):
    """The adapter's parameters and whatever else has changed, without the frozen base model.

    Attributes:
        unasked: A line about the base model's tensors that are left out.
        notes: What the checkpoint does not record about them.

    Raises:
        UsageError: The adapter's method is not one of EXTRACTED.
    """

    def __init__(self, reader: Reader) -> None:
        source = reader.checkpoint
        config, adapter, facts = adapter_config(source) or {}, adapter_name(source), adapter_facts(source)
        if config.get("peft_type") not in EXTRACTED:
            raise UsageError(
                f"cannot write a {config.get('peft_type')} adapter from a complete model",
                supported=list(EXTRACTED),
                next="`convert --to hf` writes all weights under the PeftModel's names",
            )
        changed = {
            *facts.get("trained", ()),
            *facts.get("resized", ()),
            *_differing(reader, facts.get(BASE_DIGESTS, {})),
        }
        prefix = "base_model.model." if facts.get("injected") else ""
        # PEFT's files repeat a tied tensor under each name, except for trainable tokens.
        tied = [(alias, owner) for alias, owner in source.aliases.items() if ".token_adapter." not in alias]
        named = [(tensor.name, tensor) for tensor in source.states.values()]
        values = {name: tensor for name, tensor in named if tensor.state in _OF_MODEL}
        named += [(alias, values[owner]) for alias, owner in tied if owner in values]
        self._sources: dict[tuple[str, str], str] = {}
        states, base = {}, set()
        for name, tensor in named:
            if is_private(tensor):
                own = name
            elif {name, tensor.name} & changed or _is_saved(name, adapter, config) or is_optimizer(tensor):
                own = prefix + _saved_name(name, adapter)
            else:
                base.add(tensor.name)
                continue
            states[own, tensor.state] = replace(tensor, name=own, slabs=())
            self._sources[own, tensor.state] = tensor.name
        self.unasked = [f"the frozen base model is left out: {len(base)} tensors"] if base else []
        unknown = {
            "trained": "which of the base model's tensors were trained",
            "resized": "whether its embedding was resized",
        }
        self.notes = [
            f"the checkpoint does not record {what}; if the base model was changed, use `convert --to torch` instead"
            for key, what in unknown.items()
            if key not in facts
        ]
        metadata = {key: value for key, value in source.metadata.items() if key not in ("model_config", ADAPTER)}
        metadata["adapter_config"] = {key: value for key, value in config.items() if key != ADAPTER_NAME}
        super().__init__(replace(source, states=states, aliases={}, groups=(), metadata=metadata), [reader])

    def fill(self, tensor: TensorState, region: Region, out: memoryview) -> None:
        self.sources[0].read(self._sources[tensor.key], tensor.state, region, out)


def _differing(reader: Reader, digests: Mapping[str, Mapping[str, str]]) -> Iterator[str]:
    """Yield the tensors that no longer have the digests with which the job began."""
    for tensor in reader.checkpoint.states.values():
        ranges = digests.get(tensor.name, {}) if tensor.state in _OF_MODEL else {}
        if any(_digest(reader, tensor, text) != first for text, first in ranges.items()):
            yield tensor.name


def _digest(reader: Reader, tensor: TensorState, flat_range: str) -> str:
    start, stop = map(int, flat_range.split(":"))
    found = xxhash.xxh3_128()
    for block in blocks(tensor, start, min(stop, tensor.elements)):
        found.update(reader.read(*tensor.key, block))
    return found.hexdigest()


def _is_saved(name: str, adapter: str, config: dict[str, Any]) -> bool:
    """Whether the name and the adapter's config show that the tensor is not the pretrained one."""
    biased = name.endswith(".bias") and config.get("bias", "none") != "none"
    residual = name.endswith(".base_layer.weight") and re.fullmatch(
        _RANDOM_RESIDUAL, str(config.get("init_lora_weights"))
    )
    return adapter in name.split(".") or name.endswith(_STATISTICS) or biased or bool(residual)


def _saved_name(name: str, adapter: str) -> str:
    """Remove the adapter's name, but not that of a module which is called the same."""
    name = name.replace(f".modules_to_save.{adapter}.", ".")
    name = name.replace(f".lora_magnitude_vector.{adapter}.weight", ".lora_magnitude_vector")
    return re.sub(rf"(\.(lora_\w+|ia3_l|trainable_tokens_\w+))\.{re.escape(adapter)}(?=\.|$)", r"\1", name)
