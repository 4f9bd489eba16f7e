"""Times a part of a script's forward pass that waits for no other rank, so that the coordinator can name a slow rank.

That part is the model inside DDP, or one of FSDP2's innermost units between its all-gather and its end. Only calls with
gradients count, so evaluation and saving do not. Times are compared among parts and inputs of about the same size.
The wait for the loader is timed in any script. The optimizer and the other code are only if all ranks train one model,
because a pipeline's stages wait for each other there.
"""

import math
import sys
import zlib
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, Final

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from holdfast.proto.messages.rank import Pace

from ..base.rank.layer_timer import Instant, LayerTimer
from ..base.rank.phase_timer import PhaseTimer
from ..base.rank.session import Session
from ..base.rank.step_timing import STEPS, PaceWindow
from .snapshot.input_hooks import Observer, TrainingHook

SIZE_STEP: Final = 1.1
"""Inputs whose sizes differ by less than about this factor are compared."""
PASSES: Final = 3
"""A forward and a backward pass take about as long as this many forward passes."""


def timed_part(models: Iterable[nn.Module]) -> tuple[nn.Module, int] | None:
    """The module to time, and how many like it a model has."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    unit = fsdp.FSDPModule if fsdp is not None else ()
    for model in models:
        if any(isinstance(module, nn.SyncBatchNorm) for module in model.modules()):
            continue  # The ranks that wait there would look slow.
        if isinstance(model, DistributedDataParallel):
            return model, 1
        units = [module for module in model.modules() if isinstance(module, unit)]
        if innermost := [found for found in units if sum(isinstance(part, unit) for part in found.modules()) == 1]:
            kind, count = Counter(type(found).__name__ for found in innermost).most_common(1)[0]
            return [found for found in innermost if type(found).__name__ == kind][-1], count
    return None


def _is_on_all_ranks(model: nn.Module, ranks: int) -> bool:
    if isinstance(model, DistributedDataParallel):
        return bool(model.process_group.size() == ranks)
    meshes = (getattr(parameter, "device_mesh", None) for parameter in model.parameters())
    return any(mesh is not None and mesh.size() == ranks for mesh in meshes)


def _hook(observe: Observer) -> TrainingHook:
    """The compiler may skip a hook's own frame, and would then trace the functions that it calls."""
    return TrainingHook(torch.compiler.disable(observe))  # type: ignore[no-untyped-call, unused-ignore]


def _elements(inputs: Any, depth: int = 4) -> int:
    if isinstance(inputs, torch.Tensor):
        return inputs.numel()
    if not depth or not isinstance(inputs, (dict, list, tuple)):
        return 0
    return sum(_elements(value, depth - 1) for value in (inputs.values() if isinstance(inputs, dict) else inputs))


class ScriptPace:
    """Times one call in a few steps of each window. Nothing inside compiled code is timed."""

    def __init__(self, session: Session, models: Sequence[nn.Module], device: torch.device) -> None:
        self._session = session
        self._device = device
        self._window = PaceWindow()
        self._handles: list[RemovableHandle] = []
        self._inner: RemovableHandle | None = None
        self._timer: LayerTimer | None = None
        self._began: Instant | None = None
        self._key = 0
        self._calls = 0  # in the steps that are timed
        self._steps = 0  # since the last sample
        self._timed_s = 0.0
        self._hooks = [_hook(self._before), _hook(self._after), _hook(lambda *_: self.phases.switch())]
        self._elapsed_s = 0.0
        self._is_due = False
        ranks = session.identity.world_size
        self.phases = PhaseTimer(device, enabled=session.managed and ranks > 1)
        self._times_code = False
        if session.managed and ranks > 1 and (found := timed_part(models)):
            self._attach(*found)
            self._times_code = all(_is_on_all_ranks(model, ranks) for model in models)
        if self._times_code:
            end = self._hooks[2]
            self._handles += [model.register_forward_pre_hook(end, prepend=True, with_kwargs=True) for model in models]

    def enter(self, phase: str) -> None:
        """Call when the optimizer or the script's other code begins. A forward pass ends either."""
        if self._times_code and self.phases.is_timing:
            self.phases.switch(phase)

    def _attach(self, part: nn.Module, count: int) -> None:
        self._count = count
        self._name = f"{type(part).__name__} {sum(parameter.numel() for parameter in part.parameters())}"
        self._broadcasts = isinstance(part, DistributedDataParallel) and next(part.buffers(), None) is not None
        self._handles = [
            part.register_forward_pre_hook(self._hooks[0], with_kwargs=True),
            part.register_forward_hook(self._hooks[1], prepend=True, always_call=True),
        ]

    def detach(self) -> None:
        """Remove the hooks."""
        for handle in self._handles:
            handle.remove()

    def _before(self, part: Any, inputs: Any) -> None:
        self._calls += 1
        if not self._is_due:
            return
        self._is_due = False
        if not self._broadcasts:
            self._start(part, inputs)
        elif not (isinstance(part.module, torch.jit.ScriptModule) or part.module._compiled_call_impl):
            # DDP first waits for rank 0's buffers. The user's own module has this hook for one call only.
            self._inner = part.module.register_forward_pre_hook(_hook(self._start), with_kwargs=True)

    def _start(self, _: nn.Module, inputs: Any) -> None:
        if elements := _elements(inputs):
            self._key = zlib.crc32(f"{self._name} {math.log(elements, SIZE_STEP):.0f}".encode()) >> 1
            self._timer = LayerTimer(self._device)
            self._began = self._timer.now()

    def _after(self, *_: Any) -> None:
        if self._inner is not None:
            self._inner.remove()
            self._inner = None
        if self._timer is not None and self._began is not None:
            self._timer.forward({self._key: 1.0}, self._began)
            self._began = None

    def committed(self, step_s: float) -> None:
        """Count a step, and report the best time of a window that it ends."""
        before, after, end = self._hooks
        self._elapsed_s += step_s
        self._steps += 1
        self._timed_s += step_s * before.is_on
        report = None
        if self._timer is not None and (seconds := self._timer.seconds()) is not None:
            busy = min(1.0, PASSES * self._count * self._calls * sum(seconds.values()) / self._timed_s)
            if busy:
                report = self._window.add(Pace(self._session.generation, seconds, busy), self._elapsed_s, self._steps)
            self._timer = None
            self._calls = self._steps = 0
            self._elapsed_s = self._timed_s = 0.0
        if report := self.phases.committed(self._session.generation, report):
            self._session.send(report)
        self._is_due = self._timer is None and self._elapsed_s + step_s >= self._window.length_s / STEPS
        before.is_on = after.is_on = self._is_due
        end.is_on = self.phases.is_timing
