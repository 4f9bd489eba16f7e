"""Simulates a six-rank job in one process, using the runtime's own engine.

The six-rank plan is collapsed onto one rank. Every microbatch visits the same layers in the same order, so the results
are bit-identical. Lost stages are rebuilt between steps by the runtime's own planner. Time and messages are not
simulated.

Without failures the simulator must equal a single-process Trainer bit for bit (benchmarks/tests/test_convergence.py).
With failures, its losses must equal those of the six-rank job under `holdfast run --recovery` (real.py).
"""

import math
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

import torch

from holdfast.benchmarks.convergence.methods import Method
from holdfast.benchmarks.convergence.settings import (
    LAYERS,
    SPLIT,
    STAGES,
    Settings,
    trainer_arguments,
    validation_windows,
)
from holdfast.benchmarks.convergence.trace import Trace, by_iteration
from holdfast.proto.errors import ConfigError
from holdfast.proto.recovery.choice import prefers_older
from holdfast.proto.recovery.durability import Holdings
from holdfast.proto.recovery.neighbours import Average, Copy, LayerLayout, NeighbourOptions, Recipe, plan_rebuild
from holdfast.runtime.base.device import rng
from holdfast.runtime.base.rank.session import Session
from holdfast.runtime.base.recovery.averaging import combine
from holdfast.runtime.trainer.comm.endpoint import Endpoint
from holdfast.runtime.trainer.comm.group import Group
from holdfast.runtime.trainer.config import TrainerConfig
from holdfast.runtime.trainer.engine import Engine
from holdfast.runtime.trainer.layers.state import build_layer, name_in_block
from holdfast.runtime.trainer.recovery.trial import trial_loss
from holdfast.runtime.trainer.step import StepRunner

VALIDATE_EVERY = 25
QUICK_WINDOWS = 128
"""Validation windows for the curve. All methods use the same ones, which removes sampling noise from comparisons."""
STEADY_WINDOWS = 384
"""Validation windows for the impulse responses."""
LANDING = 1
"""A replica of the state after step s is complete on its host once step s + LANDING is committed."""


def layers_of(stage: int) -> range:
    """Return the layers of a stage."""
    begin = sum(SPLIT[:stage])
    return range(begin, begin + SPLIT[stage])


def block_of(stage: int) -> int:
    """Return the layer of a stage that is rebuilt from its neighbours."""
    return stage + 1


LAYOUT = LayerLayout(
    ("embedding", *["block"] * STAGES, "head"), tuple((stage,) for stage in (0, *range(STAGES), STAGES - 1))
)
"""Which ranks hold which layers, for the rebuild planner. The embedding and head are never rebuilt (see methods.py)."""


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The complete state after a step."""

    step: int
    tensors: dict[tuple[str, str], torch.Tensor]
    metadata: dict[str, Any]
    norms: dict[int, float]


@dataclass(slots=True)
class Curve:
    """A run's results. `losses[w-1]` is the training loss of wall iteration w, which computed step `steps[w-1]`."""

    losses: list[float] = field(default_factory=list)
    steps: list[int] = field(default_factory=list)
    validation: list[tuple[int, float]] = field(default_factory=list)
    final: float = math.nan
    cpu_s: float = 0.0
    older: int = 0
    """In how many recoveries the older weights were chosen."""


class Simulator(Engine):
    """An engine that holds all layers and can simulate the loss of stages."""

    def __init__(
        self, settings: Settings, seed: int, *, swapped: bool = False, options: NeighbourOptions | None = None
    ) -> None:
        self.settings, self.seed = settings, seed
        arguments = trainer_arguments(settings, seed)
        session = Session.from_environment()
        # On one rank the runtime collapses the swapped six-stage plan. The plain plan has the same order on any number
        # of ranks.
        grid = {"swap": True, "stages": STAGES, "split": SPLIT} if swapped else {}
        config = TrainerConfig(**arguments, **grid, neighbours=options or NeighbourOptions())
        super().__init__(config, session.identity, session.lease, session.injector)
        self.lossy.mode = "neighbours"  # Only then does a step record the layers' norms.
        if len(self.layers) != LAYERS:
            raise ConfigError(f"{settings.pretrained} has {len(self.layers) - 2} blocks, but {STAGES} are needed")
        self._layers = [[key for key in self.state.parameters if key[0] == layer] for layer in range(LAYERS)]
        self._initial = self._copy_blocks(range(STAGES))
        self._runner = StepRunner(self, session.lease, lambda redone: None)
        self._runner.attach(Group(Endpoint(session.identity.address, 0), 1), session, Holdings())

    def train_step(self) -> None:
        """A step without snapshots."""
        self._runner.apply(*self._runner.compute(Holdings))
        self.prefetcher.forget(self.step)

    # ---- state --------------------------------------------------------------------------------------

    def capture(self) -> Checkpoint:
        """Copy everything that a rollback restores. The step determines the position in the data."""
        tensors = {(entry.name, entry.state): entry.tensor.clone() for entry in self.state.entries()}
        return Checkpoint(self.step, tensors, self.metadata(), dict(self.lossy.norms))

    def become(self, checkpoint: Checkpoint) -> None:
        """Restore a captured state."""
        self.load(checkpoint.step, checkpoint.tensors, checkpoint.metadata)
        self.lossy.norms = dict(checkpoint.norms)

    # ---- a lost stage -------------------------------------------------------------------------------

    def lose(self, stages: Iterable[int], method: Method, iteration: int, saved: Checkpoint | None = None) -> bool:
        """Rebuild the stages' blocks, reset their optimizer state and boost their rate.

        Returns whether their older weights were chosen: those in `saved`, or else the initial ones.
        """
        lost = tuple(stages)
        live = frozenset(range(STAGES)).difference(lost)
        assert self.state.optimizer is not None
        for stage in lost:
            block, made = block_of(stage), self._recipe(stage, live, method)
            if made is None:
                seed = rng.key(self.seed, 0xF1E5, iteration)
                fresh = build_layer(self.layers[block], block, seed, torch.device("cpu"))
                values = {name: p.detach() for name, p in fresh.named_parameters()}
            else:
                values = combine(made, lambda layer, rank: self._weights(layer))
            with torch.no_grad():
                for key in self._layers[block]:
                    self.state.parameters[key].copy_(values[name_in_block(self.layers[block], key[1])])
                    self.state.optimizer.state.pop(self.state.parameters[key], None)
            if method.keep_moments and made is not None:
                self._average_moments(block, [live_block for live_block in _sources(made)])
            self.lossy.boosts.since[block] = self.step
        return method.rebuild == "best" and self._try_older(lost, saved)

    def _try_older(self, stages: Iterable[int], saved: Checkpoint | None) -> bool:
        """Switch to the stages' older weights if the runtime would."""
        average, average_loss = self._copy_blocks(stages), trial_loss(self, self._lease)
        for key in average:
            older = saved.tensors[f"{key[0]}.{key[1]}", "weight"] if saved else self._initial[key]
            self.state.parameters[key].detach().copy_(older)
        if prefers_older(average_loss, trial_loss(self, self._lease)):
            return True
        for key, tensor in average.items():
            self.state.parameters[key].detach().copy_(tensor)
        return False

    def _copy_blocks(self, stages: Iterable[int]) -> dict[tuple[int, str], torch.Tensor]:
        keys = self.state.keys(map(block_of, stages))
        return {key: self.state.parameters[key].detach().clone() for key in keys}

    def _recipe(self, stage: int, live: frozenset[int], method: Method) -> Recipe | None:
        """Return the method's recipe for a lost block, or None for random initialization."""
        if method.kind == "random":
            return None
        block = block_of(stage)
        if method.kind == "copy":
            source = stage - 1 if stage else 1
            return Copy(block, block_of(source), source, exact=False)
        options = self.config.neighbours
        rebuild = plan_rebuild(LAYOUT, stage, live, self.lossy.norms, options, swapped=self.layout.blocks)
        return next(made for made in rebuild.recipes if made.layer == block)

    def _average_moments(self, block: int, sources: list[int]) -> None:
        """Set a block's optimizer state to the unweighted mean of that of the source blocks."""
        assert self.state.optimizer is not None
        for name in (key[1] for key in self._layers[block]):
            states = [self.state.optimizer.state[self.state.parameters[(layer, name)]] for layer in sources]
            self.state.optimizer.state[self.state.parameters[(block, name)]] = {
                key: sum(state[key] for state in states) / len(states) for key in states[0]
            }

    def return_to(self, stage: int, replica: Checkpoint) -> None:
        """Restore only this stage's weights and optimizer state from a stale replica."""
        assert self.state.optimizer is not None
        tied = {place for tie in self.ties for place in tie.places}  # the other end of the pipeline has them
        with torch.no_grad():
            for key in {*self.state.keys(layers_of(stage))} - tied:
                parameter, name = self.state.parameters[key], f"{key[0]}.{key[1]}"
                parameter.copy_(replica.tensors[(name, "weight")])
                states = {s: t.clone() for (n, s), t in replica.tensors.items() if n == name and s != "weight"}
                if states:
                    self.state.optimizer.state[parameter] = states
                else:
                    self.state.optimizer.state.pop(parameter, None)

    def _weights(self, index: int) -> dict[str, torch.Tensor]:
        layer = self.layers[index]
        return {name_in_block(layer, key[1]): self.state.parameters[key].detach() for key in self._layers[index]}

    # ---- measuring ----------------------------------------------------------------------------------

    def validate(self, windows: int | None = None) -> float:
        """Return the mean loss over the first `windows` validation windows (None: all), with the stages in normal
        order.
        """
        data = validation_windows(self.settings)
        count = len(data) if windows is None else min(windows, len(data))
        modules, size = (self.state.modules.values(), 256) if self.model is None else ([self.model.module], 8)
        total = 0.0
        with torch.no_grad():
            for begin in range(0, count, size):
                end = min(begin + size, count)
                x, y = data.batch(begin, end)
                for module in modules:
                    x = module.eval()(x)
                total += float(self.config.loss(x, y)) * (end - begin)
        return total / count


def _sources(made: Recipe) -> list[int]:
    return [term.layer for term in made.terms] if isinstance(made, Average) else [made.from_layer]


def options_of(method: Method) -> NeighbourOptions:
    """The runtime's options for a method."""
    if method.catch_up:
        return NeighbourOptions(lr_factor=1.0 + method.catch_up, lr_decay_steps=method.every)
    return NeighbourOptions(
        exponent=method.exponent, lr_factor=method.lr_factor, partners=method.partners, rebuild=method.rebuild
    )


# ---- a run -------------------------------------------------------------------------------------------------


class Run:
    """One method on one trace. With `start`, the run resumes from that state and copies its history from `prefix`."""

    def __init__(
        self,
        settings: Settings,
        seed: int,
        method: Method,
        trace: Trace,
        *,
        start: Checkpoint | None = None,
        prefix: Curve | None = None,
        validate_every: int = VALIDATE_EVERY,
    ) -> None:
        self.method, self.validate_every = method, validate_every
        self.simulator = Simulator(settings, seed, swapped=method.swapped, options=options_of(method))
        self.failing = by_iteration(trace) if method.kind != "none" else {}
        self.curve = Curve()
        self.kept: dict[int, Checkpoint] = {}
        self._begin = 1
        if start is not None and prefix is not None:
            self.simulator.become(start)
            self._begin = start.step + 1
            self.curve.losses, self.curve.steps = prefix.losses[: start.step], prefix.steps[: start.step]
            self.curve.validation = [point for point in prefix.validation if point[0] <= start.step]
        self._keep()

    def all(self, observe: Callable[[Simulator, int], None] | None = None, target: float | None = None) -> Curve:
        """Run to the last iteration, calling `observe(simulator, iteration)` after each.

        With `target`, run until the validation loss is that low, but no further than the settings' limit.
        """
        simulator, curve = self.simulator, self.curve
        started = time.process_time()
        last = simulator.settings.iterations if target is None else simulator.settings.limit
        assert last is not None
        for iteration in range(self._begin, last + 1):
            if target is not None and any(loss <= target for _, loss in curve.validation):
                break
            self.fail(iteration)
            simulator.train_step()
            assert simulator.report is not None
            curve.losses.append(simulator.report.loss)
            curve.steps.append(simulator.step)
            self._keep()
            if iteration % self.validate_every == 0:
                windows = simulator.settings.final_windows if simulator.settings.pretrained else QUICK_WINDOWS
                curve.validation.append((iteration, simulator.validate(windows)))
            if observe is not None:
                observe(simulator, iteration)
        curve.final = simulator.validate(simulator.settings.final_windows)
        curve.cpu_s = time.process_time() - started
        return curve

    def fail(self, iteration: int) -> None:
        """Apply the method to the stages that fail at this iteration."""
        lost = self.failing.get(iteration, ())
        if not lost:
            return
        match self.method.kind:
            case "stale":
                for stage in lost:
                    self.simulator.return_to(stage, self.newest(self.simulator.step - LANDING))
                    if self.method.catch_up:
                        self.simulator.lossy.boosts.since |= dict.fromkeys(layers_of(stage), self.simulator.step)
            case "rollback":
                self.simulator.become(self.newest(self.simulator.step))
            case _ if self.method.every and not {0, STAGES - 1}.isdisjoint(lost):
                self.simulator.become(self.newest(self.simulator.step))
            case _:
                saved = self.newest(self.simulator.step) if self.method.every else None
                self.curve.older += self.simulator.lose(lost, self.method, iteration, saved)

    def newest(self, step: int) -> Checkpoint:
        """Return the newest retained state at or before `step`, or the oldest one if there is none."""
        return self.kept[max(min(self.kept), max((at for at in self.kept if at <= step), default=0))]

    def _keep(self) -> None:
        """Retain the last two states at multiples of `every`, because the newest may not be complete yet."""
        every = self.method.every
        if every and self.simulator.step % every == 0 and self.simulator.step not in self.kept:
            self.kept[self.simulator.step] = self.simulator.capture()
            for old in sorted(self.kept)[:-2]:
                del self.kept[old]
