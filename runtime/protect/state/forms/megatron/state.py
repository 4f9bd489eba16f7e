"""The protected state of a script whose Megatron model has declared its slices (layout.py).

With the distributed optimizer, a rank stores only the ranges of the weights that it updates. Those are final after its
step, whereas `overlap_param_gather` fetches the others in the next forward pass.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from torch import nn

from holdfast.proto.errors import ConfigError

from .....base.objects.protection import Protection
from ...param_names import Named
from ...parameter_part import ParameterPart
from ...stages import PIPELINE
from ..mastered_state import MasteredState
from .layout import data_parallel_group, is_model, optimizers_in, parts_of, sharded_parameters
from .parts import Masters

_MICROBATCH_NUMBERS: Final = ("current_microbatch", "te_cuda_graph_current_microbatch")
"""The attribute's name in Megatron 0.16 and in 0.21."""


class MegatronState(MasteredState):
    """A ScriptState whose `objects` have a Pipeline, and the members of Megatron's optimizers."""

    framework = "Megatron"

    def __init__(self, objects: Mapping[str, Any], **options: Any) -> None:
        self._chunks = [thing for thing in objects.values() if is_model(thing)]
        wrappers = optimizers_in(objects[PIPELINE].objects)
        self._wrappers = [wrapper for wrapper in wrappers if wrapper.optimizer is not None]
        inner = {id(wrapper.optimizer) for wrapper in self._wrappers}
        rest = {name: thing for name, thing in objects.items() if id(thing) not in inner and type(thing) is not Masters}
        super().__init__(rest, [wrapper.optimizer for wrapper in self._wrappers], **options)

    def _take_parts(self, found: Named) -> list[dict[str, ParameterPart]]:
        assert self.pipeline is not None
        names = {id(place.get()): name for name, place in found.parameters.items()}
        parameters: list[tuple[Any, Any]] = [
            (place.get(), self.pipeline.shards.get(name)) for name, place in found.parameters.items()
        ]
        taken = []
        for wrapper in self._wrappers:
            parts = {names[id(part.parameter)]: part for part in parts_of(wrapper, parameters)}
            if len(parts) < sum(len(group["params"]) for group in wrapper.optimizer.param_groups):
                raise ConfigError("Megatron trains a parameter that is in no protected module: pass all model chunks")
            taken.append(parts)
        managed = {name for parts in taken for name in parts}
        managed |= {names[id(parameter)] for chunk in self._sharded_chunks() for parameter in sharded_parameters(chunk)}
        for name in managed:
            del found.parameters[name]
        return taken

    def _data_parallel_group(self) -> Any:
        return data_parallel_group() if self._wrappers and not self._sharded_chunks() else None

    def _sharded_chunks(self) -> list[nn.Module]:
        return [chunk for chunk in self._chunks if self._wrappers and sharded_parameters(chunk)]

    def protection(self, protection: Protection) -> Protection:
        """See ScriptState. A schedule sets each layer's number of the microbatch before every forward pass."""
        protection = super().protection(protection)
        overwritten = {(id(module), name) for module in self._named.modules for name in _MICROBATCH_NUMBERS}
        return replace(protection, attributes={*protection.attributes, *overwritten})

    def gather(self) -> None:
        """See ScriptState."""
        chunk: Any
        for chunk in self._sharded_chunks():
            chunk.start_param_sync(force_sync=True)
