"""Extracts a PEFT adapter from the checkpoint of a complete PeftModel, under the names that PEFT's own files use."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from ...universal.accounting import CONFIGS, is_private
from ...universal.errors import UsageError
from ...universal.model import Region, TensorState
from ...universal.read import Reader
from ...universal.view import View, is_optimizer
from ..configs import ADAPTER_NAME, adapter_config, adapter_name

EXTRACTED: Final = ("LORA", "IA3")
"""The PEFT methods that save the adapter's parameters unchanged. Other methods compute what they save."""


class AdapterView(View):
    """The adapter's parameters and whatever else was trained, without the frozen base model.

    Raises:
        UsageError: The adapter's method is not one of EXTRACTED.
    """

    def __init__(self, reader: Reader) -> None:
        source = reader.checkpoint
        config, adapter = adapter_config(source) or {}, adapter_name(source)
        if config.get("peft_type") not in EXTRACTED:
            raise UsageError(
                f"cannot write a {config.get('peft_type')} adapter from a complete model",
                supported=list(EXTRACTED),
                next="`convert --to hf` writes all weights under the PeftModel's names",
            )
        trained = {name for group in source.groups for name in group.params}
        self._sources: dict[tuple[str, str], str] = {}
        states, base = {}, set()
        for (name, state), tensor in source.states.items():
            biased = name.endswith(".bias") and config.get("bias", "none") != "none"
            if adapter in name.split(".") or name in trained or biased or is_private(tensor) or is_optimizer(tensor):
                own = _saved_name(name, adapter)
                states[own, state], self._sources[own, state] = replace(tensor, name=own, slabs=()), name
            else:
                base.add(name)
        self.unasked = [f"the frozen base model is left out: {len(base)} tensors"] if base else []
        metadata = {key: value for key, value in source.metadata.items() if key not in CONFIGS}
        metadata["adapter_config"] = {key: value for key, value in config.items() if key != ADAPTER_NAME}
        super().__init__(replace(source, states=states, aliases={}, groups=(), metadata=metadata), [reader])

    def fill(self, tensor: TensorState, region: Region, out: memoryview) -> None:
        self.sources[0].read(self._sources[tensor.key], tensor.state, region, out)


def _saved_name(name: str, adapter: str) -> str:
    name = name.replace(f".modules_to_save.{adapter}.", ".")
    name = name.replace(f".lora_magnitude_vector.{adapter}.weight", ".lora_magnitude_vector")
    return ".".join(part for part in name.split(".") if part != adapter)
