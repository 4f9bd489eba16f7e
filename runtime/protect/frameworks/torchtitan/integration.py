"""Connects the loop of torchtitan's Trainer to the Driver, for --protect:

load_checkpoint()             protects the states that the checkpointer has; a recovery restores them instead of loading
should_continue_training()    commits the previous step, which has been logged, saved and validated by then
optim.step()                  waits for the snapshot's copy if the update is a CUDA graph, whose replay calls no hooks

If a failure has interrupted the asynchronous save of the restored step, that step is saved again. An earlier one stays
incomplete, and the log names it.
"""

import math
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any, ClassVar

import torch
from torchtitan.components.checkpointer import DATALOADER, EMA, LR_SCHEDULER, MODEL, OPTIMIZER, TRAIN_STATE
from torchtitan.tools import filesystem

from holdfast.proto.errors import ConfigError
from holdfast.proto.scalars import scalars_in

from ....base import torch_compat
from ....base.compat import features
from ....base.objects.replacement import replace_until
from ...refusal import refuse, refuse_unless_supported
from ...state.adapters import without_containers
from ...state.stage import Declaration, Stage
from ...state.stages import with_pipeline
from ...state.values import Packer, Unpacker
from ..driver import Driver, Settings, may_restore
from ..interface import Integration, Parts, Scope, StepResult
from .table import TORCHTITAN


def _automatically(method: Callable[..., Any], trainer: Any, *given: Any, **named: Any) -> Any:
    """Run the original Trainer.train() for --protect."""
    refuse_unless_supported(features.FRAMEWORK_TRAINER, TORCHTITAN)
    with ExitStack() as undo:
        integration = _Integration(trainer, undo)
        result = method(trainer, *given, **named)
        integration.driver.end()  # The loop also ends when its data does.
        return result


def _states_of(trainer: Any) -> dict[str, Any]:
    """The Stateful objects of the checkpointer, or those that one would get."""
    engine = trainer.engine
    if hasattr(engine, "checkpointer"):
        return dict(engine.checkpointer.states)
    optim = engine.optim
    states = {TRAIN_STATE: engine, DATALOADER: trainer.dataloader, OPTIMIZER: optim.optimizers}
    return states | {LR_SCHEDULER: optim.lr_schedulers} | ({} if optim.ema is None else {EMA: optim.ema})


def _averages(ema: Any) -> dict[str, torch.Tensor]:
    """The moving averages, by the names of their tensors and decays."""
    found: dict[str, torch.Tensor] = {}
    for optimizer in ema.optimizers:
        (group,) = optimizer.param_groups
        for name, tensor in zip(group["param_names"], group["params"], strict=True):
            for copies in optimizer.state[tensor].values():
                found |= {f"{EMA}.{name}.{decay}": average for decay, average in copies.items()}
    return found


def _stages(engine: Any) -> list[Declaration]:
    """torchtitan's model parts keep their names in the complete model."""
    context = engine.parallelism_context
    places = [(0, 1)]
    if context.pp_enabled:
        schedule = engine.pp_schedule
        stages = schedule._stages if hasattr(schedule, "_stages") else [schedule._stage]
        places = [(stage.stage_index, stage.num_stages) for stage in stages]
    replica = (0, 1)
    if context.dp_enabled:
        mesh = context.get_mesh("dp")
        replica = (mesh.get_local_rank(), mesh.size())
    return [
        Declaration(Stage(part, index=index, count=count), replica=replica, is_optional=True)
        for part, (index, count) in zip(engine.model_parts, places, strict=True)
    ]


class _Stateful:
    """One of torchtitan's other states. A loader's may have arrays and objects."""

    def __init__(self, name: str, stateful: Any, *, is_optional: bool) -> None:
        """With `is_optional`, the configuration lets a launch do without a saved state that does not fit."""
        self._name = name
        self._is_optional = is_optional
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
            if not self._is_optional:
                remedy = f'to start it over, add "{self._name}" to checkpointer.exclude_from_loading'
                raise ConfigError(f"torchtitan cannot restore its {self._name}: {error}; {remedy}") from error


class _Integration(Integration):
    """Reports the Trainer's steps to the Driver."""

    FIELDS: ClassVar[Mapping[str, Scope]] = {"step": Scope.LAUNCH}

    def __init__(self, trainer: Any, undo: ExitStack) -> None:
        self.driver = Driver(self, trainer, Settings(announces=True), undo)
        self._trainer = trainer
        self._engine = trainer.engine
        self._load = replace_until(undo, self._engine, "load_checkpoint", self._begin)
        self._save = replace_until(undo, self._engine, "save_checkpoint", self._save_checkpoint)
        self._continues = replace_until(undo, trainer, "should_continue_training", self._between_steps)
        self._microbatches = replace_until(undo, trainer, "microbatch_generator", self._read)
        self._log = replace_until(undo, trainer.metrics_processor.logger, "log", self._note_scalars)
        self._scalars: dict[str, float] = {}  # What the Trainer has logged since the last commit.
        self._undo = undo
        self._saved_step = 0  # Of the last asynchronous save.

    # ---- the Integration interface --------------------------------------------------------------------

    def parts(self) -> Parts:
        """See Integration."""
        engine = self._engine
        states = _states_of(self._trainer)
        objects = self._models | without_containers({OPTIMIZER: states[OPTIMIZER]})
        excluded = getattr(getattr(engine, "checkpointer", None), "exclude_from_loading", ())
        for name, state in states.items():
            if name not in (MODEL, OPTIMIZER, EMA):
                objects[name] = _Stateful(name, state, is_optional=name in excluded)
        objects["saves"] = self
        return Parts(
            objects=objects,
            owners=lambda: {"trainer": self._trainer, "engine": engine},
            elsewhere=list(states.values()),
            model=engine.model_parts[0],
            optimizers=list(engine.optim.optimizers),
            parameter_count=engine.model_param_count,
        )

    def completed_steps(self) -> int:
        """See Integration."""
        return int(self._engine.num_completed_steps)

    def saved_steps(self, objects: Mapping[str, Any]) -> int:
        """See Integration."""
        return int(Unpacker().unpack(objects[TRAIN_STATE]["state"], {}, TRAIN_STATE)["step"])

    def own_steps(self) -> int:
        """See Integration."""
        config = self._engine.config.checkpointer
        if config is None or not may_restore():
            return self.completed_steps()
        # It is loaded only if no other state is restored.
        return int(self._engine.checkpointer._find_load_step() if config.load_step == -1 else config.load_step)

    def finish_step(self) -> StepResult:
        """See Integration."""
        ema = self._engine.optim.ema
        if ema is not None and ema.offload_to_cpu:  # Another stream copies the averages to the host.
            torch.accelerator.synchronize()
        scalars = self._scalars
        self._scalars = {}
        return StepResult(self._logged_loss(), scalars)

    def _note_scalars(self, metrics: dict[str, Any], step: int) -> None:
        self._scalars |= {name: float(value) for name, value in scalars_in(metrics).items()}
        self._log(metrics, step)

    def _logged_loss(self) -> float:
        """The rank's loss, if the Trainer has just waited for the device to log it. Other stages have a placeholder."""
        engine = self._engine
        if not engine.pp_has_last_stage or self._trainer.metrics_processor.step_last_log != self.completed_steps():
            return math.nan
        mesh = engine.parallelism_context.get_optional_mesh("loss")  # Its ranks divide by the tokens of all of them.
        return float(engine.loss) * (1 if mesh is None else mesh.size())

    def why_finished(self) -> str:
        """See Integration."""
        steps = self._trainer.config.training.steps
        return f"the configuration has {steps} steps" if self.completed_steps() >= steps else "the data has ended"

    def capture(self) -> dict[str, Any]:
        """See Integration."""
        return {"step": self._saved_step}

    def restore_progress(self, progress: Mapping[str, Any]) -> None:
        """Do nothing: torchtitan's own states hold all progress."""

    def restore_decisions(self, decisions: Mapping[str, Any]) -> None:
        """See Integration."""
        self._saved_step = decisions["step"]

    def begin_launch(self, earlier: Mapping[str, Any]) -> None:
        """Do nothing: the saves of an earlier launch may be in another folder."""

    # ---- replacements for the Trainer's own methods ---------------------------------------------------

    def _begin(self) -> bool:
        engine = self._engine
        self._models = self._declared_models()
        self.driver.end_setup([*engine.model_parts, *engine.optim.optimizers])
        is_loaded = not may_restore() and self._load()
        self.driver.begin()
        if engine.optim.config.enable_cuda_graph:
            self.driver.updates_inside_step()  # A hook would also wait for the device during the capture.
            self._update = replace_until(self._undo, engine.optim, "step", self._update_by_graph)
        if self.driver.step:
            self._repeat_save()
            return True
        return self._load_in_place() if may_restore() else bool(is_loaded)

    def _declared_models(self) -> dict[str, Any]:
        """The model parts and their averages, with their Pipeline. Collective."""
        models: dict[str, Any] = {f"{MODEL}{n or ''}": stage for n, stage in enumerate(_stages(self._engine))}
        if (ema := _states_of(self._trainer).get(EMA)) is None:
            return with_pipeline(models)
        averages = _averages(ema)
        models[EMA] = torch_compat.module_of(averages.values())
        names = {str(number): name for number, name in enumerate(averages)}
        return with_pipeline(models, renames={EMA: {"": EMA, **names}})

    def _load_in_place(self) -> bool:
        """Load torchtitan's checkpoint after all, because no step was restored. It replaces the averages' tensors."""
        if (ema := self._engine.optim.ema) is None:
            return bool(self._load())
        states = [dict(optimizer.state) for optimizer in ema.optimizers]
        protected = list(_averages(ema).values())
        is_loaded = bool(self._load())
        for average, loaded in zip(protected, _averages(ema).values(), strict=True):
            average.copy_(loaded)
        for optimizer, state in zip(ema.optimizers, states, strict=True):
            optimizer.state.update(state)
        return is_loaded

    def _update_by_graph(self, *given: Any, **named: Any) -> Any:
        self.driver.before_update()
        norm = self._update(*given, **named)
        self.driver.after_replay()
        return norm

    def _read(self, loader: Any) -> Any:
        microbatches = self.driver.timed(self._microbatches(loader))
        if any(loader is stateful for stateful in _states_of(self._trainer).values()):
            self.driver.reads_through(microbatches)
        return microbatches

    def _between_steps(self) -> bool:
        if not self.driver.has_begun:
            refuse(f"{type(self._trainer).__name__} is not supported, because it has its own training loop")
        self.driver.between_steps()
        continues = bool(self._continues())
        if not continues:
            self.driver.end()
        return continues

    # ---- torchtitan's own checkpoints -----------------------------------------------------------------

    def _save_checkpoint(self, **options: Any) -> bool:
        is_saved = bool(self._save(**options))
        if is_saved and self._engine.checkpointer.save_future is not None:
            self._saved_step = self._engine.num_completed_steps
        return is_saved

    def _repeat_save(self) -> None:
        """An asynchronous save may have ended with its process, although its step had been committed."""
        if not self._saved_step or not hasattr(self._engine, "checkpointer"):
            return
        folder = filesystem.join(self._engine.checkpointer.folder, f"step-{self._saved_step}")
        if filesystem.isfile(filesystem.join(folder, ".metadata")):
            return
        if self._saved_step == self._engine.num_completed_steps:
            self._save()
        else:
            self.driver.notify(f"the failure has interrupted torchtitan's checkpoint {folder}, which stays incomplete")
