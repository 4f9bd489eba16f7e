"""Megatron Core's entry in the registry."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

from torch import nn

from holdfast.proto.errors import ConfigError

from .....base.compat import features
from .....base.compat.framework_tables import MEGATRON
from .....base.requirements import require
from ...adapters import TrackedGenerators
from ...param_names import is_a
from ...stage import Declaration, Stage
from ...stages import PIPELINE
from ..registry import StateForm
from . import layout, parts
from .state import MegatronState


class MegatronForm(StateForm):
    """See StateForm for the methods."""

    def check_version(self, objects: Collection[object]) -> None:
        if classes := layout.classes_in(objects):
            require(MEGATRON, features.FRAMEWORK_LOOP, classes)

    def refusal(self, thing: object) -> str:
        if option := parts.unsupported_option(thing):
            why = f"is one of Megatron's optimizers with {option}=True, which cannot be snapshotted"
            return f"{why}: turn that option off"
        return ""

    def members_of(self, thing: object) -> list[object] | None:
        return parts.parts_of_optimizer(thing) if is_a(thing, "MegatronOptimizer", "megatron") else None

    def adapter_of(self, thing: object) -> object:
        return parts.SchedulerState(thing) if is_a(thing, "OptimizerParamScheduler", "megatron") else None

    def declaration_of(self, thing: object) -> Declaration | None:
        """Also for a module in a Stage, since only Megatron knows its slices."""
        return layout.declaration_of(thing.module if isinstance(thing, Stage) else thing)

    def global_state(self, modules: Sequence[nn.Module]) -> dict[str, object]:
        tracker = parts.tracker_of(modules)
        return {} if tracker is None else {"Megatron generators": TrackedGenerators(tracker)}

    def state_of(self, objects: Mapping[str, object], **options: Any) -> MegatronState | None:
        if PIPELINE in objects and any(map(layout.is_model, objects.values())):
            return MegatronState(objects, **options)
        if any(map(parts.gathers_late, objects.values())):
            raise ConfigError(
                "Megatron's overlap_param_gather needs a model that its sharded_state_dict() describes, in plain "
                "tensors, and no checkpoint of separate parts to resume from: turn that option off"
            )
        return None


FORM: Final = MegatronForm()
