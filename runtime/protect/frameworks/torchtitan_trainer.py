"""Connects the loop of torchtitan's Trainer to Holdfast, for --protect:

load_checkpoint()             protects the states that the checkpointer has; a recovery restores them instead of loading
should_continue_training()    commits the previous step, which has been logged, saved and validated by then
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import torch
from torchtitan.components.checkpointer import DATALOADER, EMA, LR_SCHEDULER, MODEL, OPTIMIZER, TRAIN_STATE
from torchtitan.tools import filesystem

from holdfast.proto import env
from holdfast.proto.errors import ConfigError

from ...base import torch_compat
from .. import startup
from ..loop import ProtectedLoop
from ..snapshot.sequence import repeats_script
from ..state.adapters import without_containers
from ..state.values import Packer, Unpacker
from .automatic import announcement, refuse
from .framework_state import held_by, replace_until


def _automatically(method: Callable[..., Any], trainer: Any, *given: Any, **named: Any) -> Any:
    """Run the original Trainer.train() for --protect."""
    with ExitStack() as undo:
        keeper = _Keeper(trainer, undo)
        result = method(trainer, *given, **named)
        keeper.end()
        return result


def _states_of(trainer: Any) -> dict[str, Any]:
    """The Stateful objects of the checkpointer, or those that one would get."""
    engine = trainer.engine
    if hasattr(engine, "checkpointer"):
        return dict(engine.checkpointer.states)
    optim = engine.optim
    states = {TRAIN_STATE: engine, DATALOADER: trainer.dataloader, OPTIMIZER: optim.optimizers}
    return states | {LR_SCHEDULER: optim.lr_schedulers} | ({} if optim.ema is None else {EMA: optim.ema})


def _averages(ema: Any) -> Iterator[torch.Tensor]:
    for optimizer in ema.optimizers:
        for state in optimizer.state.values():
            for copies in state.values():
                yield from copies.values()


class _Stateful:
    """One of torchtitan's other states. A loader's may have arrays and objects."""

    def __init__(self, name: str, stateful: Any) -> None:
        self._name = name
        self._stateful = stateful

    def state_dict(self) -> dict[str, Any]:
        return {"state": Packer().pack(self._stateful.state_dict())}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        unpacker = Unpacker()
        values = unpacker.unpack(state["state"], self._stateful.state_dict(), self._name)
        if unpacker.missing:
            raise ConfigError(f"cannot restore {unpacker.missing[0]}: its state must consist of values and arrays")
        try:
            self._stateful.load_state_dict(values)
        except ValueError as error:
            raise ConfigError(f"torchtitan cannot restore its {self._name}: {error}") from error


class _Keeper:
    """Reports the Trainer's steps to Holdfast."""

    def __init__(self, trainer: Any, undo: ExitStack) -> None:
        self._trainer = trainer
        self._engine = trainer.engine
        self._load = replace_until(undo, self._engine, "load_checkpoint", self._begin)
        self._save = replace_until(undo, self._engine, "save_checkpoint", self._save_checkpoint)
        self._continues = replace_until(undo, trainer, "should_continue_training", self._between_steps)
        self._microbatches = replace_until(undo, trainer, "microbatch_generator", self._read)
        self._run: ProtectedLoop | None = None
        self._committed: int | None = None
        self._saved_step = 0

    def _begin(self) -> bool:
        engine = self._engine
        may_restore = repeats_script() or bool(os.environ.get(env.RESUME))
        startup.end_setup([*engine.model_parts, *engine.optim.optimizers])
        is_loaded = not may_restore and self._load()
        self._run = run = ProtectedLoop(self._objects(), every=1)
        run.keeper.refuse("trains with torchtitan")
        if run.is_first_process:
            optimizers = list(engine.optim.optimizers)
            run.notify(announcement(self._trainer, engine.model_parts[0], optimizers, engine.model_param_count))
        if run.step:
            self._repeat_save(run)
            return True
        return self._load_in_place() if may_restore else bool(is_loaded)

    def _objects(self) -> dict[str, Any]:
        states = _states_of(self._trainer)
        parts = self._engine.model_parts
        objects = {f"{MODEL}{number or ''}": part for number, part in enumerate(parts)}
        objects |= without_containers({OPTIMIZER: states[OPTIMIZER]})
        if EMA in states:
            objects[EMA] = torch_compat.module_of(_averages(states[EMA]))
        objects |= {name: _Stateful(name, one) for name, one in states.items() if name not in (MODEL, OPTIMIZER, EMA)}
        objects["saves"] = self
        owners = {"trainer": self._trainer, "engine": self._engine}
        return objects | held_by(lambda: owners, [*objects.values(), *states.values()], models=parts)

    def _load_in_place(self) -> bool:
        """Load torchtitan's checkpoint after all, because no step was restored. It replaces the averages' tensors."""
        if (ema := self._engine.optim.ema) is None:
            return bool(self._load())
        states = [dict(optimizer.state) for optimizer in ema.optimizers]
        protected = list(_averages(ema))
        is_loaded = bool(self._load())
        for average, loaded in zip(protected, _averages(ema), strict=True):
            average.copy_(loaded)
        for optimizer, state in zip(ema.optimizers, states, strict=True):
            optimizer.state.update(state)
        return is_loaded

    def _read(self, loader: Any) -> Any:
        microbatches = self._microbatches(loader)
        if self._run is not None and any(loader is one for one in _states_of(self._trainer).values()):
            self._run.readers.append(microbatches)
        return microbatches

    def _between_steps(self) -> bool:
        run = self._run
        if run is None:
            refuse(f"{type(self._trainer).__name__} is not supported, because it has its own training loop")
        if self._committed is None:
            run.restore_rng()
        elif self._committed != self._engine.num_completed_steps:
            ema = self._engine.optim.ema
            if ema is not None and ema.offload_to_cpu:  # Another stream copies the averages to the host.
                torch.accelerator.synchronize()
            run.commit()
        self._committed = self._engine.num_completed_steps
        continues = bool(self._continues())
        if not continues:
            self.end()
        return continues

    def end(self) -> None:
        """Snapshot the last step, unless that has been done. The loop also ends when its data does."""
        run = self._run
        self._run = None
        if run is not None:
            run.end()

    # ---- torchtitan's own checkpoints -----------------------------------------------------------------

    def _save_checkpoint(self, **options: Any) -> bool:
        is_saved = bool(self._save(**options))
        if is_saved and self._engine.checkpointer.save_future is not None:
            self._saved_step = self._engine.num_completed_steps
        return is_saved

    def _repeat_save(self, run: ProtectedLoop) -> None:
        """An asynchronous save may have ended with its process, although its step had been committed."""
        if not self._saved_step or not hasattr(self._engine, "checkpointer"):
            return
        folder = filesystem.join(self._engine.checkpointer.folder, f"step-{self._saved_step}")
        if filesystem.isfile(filesystem.join(folder, ".metadata")):
            return
        if self._saved_step == self._engine.num_completed_steps:
            self._save()
        else:
            run.notify(f"the failure has interrupted torchtitan's checkpoint {folder}, which stays incomplete")

    def state_dict(self) -> dict[str, int]:
        """The step of the last asynchronous save."""
        return {"step": self._saved_step}

    def load_state_dict(self, state: dict[str, int]) -> None:
        """Restore the result of state_dict()."""
        self._saved_step = state["step"]
