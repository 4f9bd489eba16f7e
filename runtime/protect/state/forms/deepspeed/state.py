"""The protected state of a script that trains with a DeepSpeed engine.

weights, masters, optimizer state    this rank's parts (layout.py), stored by ../mastered_state.py
counters, loss scale, scheduler      engine.py
a pipeline's position in its data    pipeline.py
"""

import logging
import sys
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from torch.utils.hooks import RemovableHandle

from holdfast.proto.errors import ConfigError

from ...param_names import Named
from ...parameter_part import ParameterPart
from ..mastered_state import MasteredState
from .engine import EngineProgress, call_before, is_deepspeeds, rounds_differently
from .layout import flat_groups, parts_of
from .pipeline import PipelineProgress

log = logging.getLogger(__name__)
UNALIGNED: Final = 20


class DeepSpeedState(MasteredState):
    """A ScriptState whose `objects` include `engine`. They may also include the engine's module and optimizer."""

    framework = "DeepSpeed"

    def __init__(self, engine: Any, objects: Mapping[str, Any], **options: Any) -> None:
        self._engine, self._progress = engine, EngineProgress(engine)
        self._admitted: int | None = None  # The engine's count of updates at the last snapshot.
        self._warned = False
        self._wraps = engine.optimizer is not engine.basic_optimizer
        inside = {id(one) for one in (engine, engine.module, engine.optimizer, engine.basic_optimizer)}
        label = next(name for name, one in objects.items() if one is engine)
        own = {label: engine.module, "DeepSpeed": self._progress}
        if not self._wraps:
            own["DeepSpeed optimizer"] = engine.optimizer
        if is_deepspeeds(engine, "PipelineEngine"):
            own["DeepSpeed pipeline"] = PipelineProgress(engine)
        own |= {name: one for name, one in objects.items() if id(one) not in inside}
        super().__init__(own, [engine.optimizer.optimizer] if self._wraps else [], **options)
        self.rounding = rounds_differently(engine)

    def _take_parts(self, found: Named) -> list[dict[str, ParameterPart]]:
        parts = {id(part.parameter): part for part in parts_of(self._engine)}
        by_name = {name: parts.pop(id(p.get())) for name, p in found.parameters.items() if id(p.get()) in parts}
        if parts:
            raise ConfigError("DeepSpeed trains a parameter that is in no protected module: pass that to protect() too")
        for name in by_name:
            del found.parameters[name]
        return [by_name] if self._wraps else []

    def _data_parallel_group(self) -> Any:
        is_divided = self._engine.zero_optimization_stage() or flat_groups(self._engine.optimizer)
        return None if is_divided else self._engine.data_parallel_group

    def _layout(self) -> object:
        return self._engine.zero_optimization_stage(), super()._layout()

    def admits_snapshot(self) -> bool:
        """See ScriptState. Warns if the script's steps keep ending between two updates."""
        updates, before = self._engine.global_steps, self._admitted
        if not self._progress.accumulating or before is None:
            self._admitted = updates
        elif updates >= before + UNALIGNED and not self._warned and not self._rank:
            self._warned = True
            log.warning("no snapshot in %d updates: each step ends while DeepSpeed accumulates gradients", UNALIGNED)
        return not self._progress.accumulating

    def hook_updates(self, wait: Callable[[], None]) -> list[RemovableHandle]:
        """See ScriptState. An update that overflows never reaches the inner optimizer, but changes the loss scale."""
        note = partial(setattr, self._progress, "accumulating")
        call_before(self._engine, "_backward_prologue", partial(note, True))
        call_before(self._engine, "_take_model_step", partial(note, False))
        return [call_before(self._engine, "_take_model_step", wait)]

    def gather(self) -> None:
        """See ScriptState."""
        comm = sys.modules["deepspeed.comm"]
        optimizer = self._engine.optimizer
        if self._engine.zero_optimization_stage() == 3:  # It keeps complete copies of small parameters.
            optimizer.checkpoint_event_prologue()
            for part in self._parts.values():  # Hierarchical partitions are copies, also of frozen parameters.
                vars(part.parameter)["ds_secondary_tensor"] = None
            optimizer.checkpoint_event_epilogue()
        # DeepSpeed's safe_get_full_optimizer_state() needs these links, which it makes in a step or its own load.
        if hasattr(optimizer, "_lazy_init_hp_params_optimizer_state") and optimizer.optimizer.state:
            optimizer._lazy_init_hp_params_optimizer_state()
        for group in flat_groups(optimizer):
            weights = group.weights.detach()
            own = weights[group.first : group.first + group.master.numel()]
            comm.all_gather_into_tensor(weights, own.clone(), group=group.process_group)
