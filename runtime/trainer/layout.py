"""Derives the training and validation plans from the Trainer's arguments and the number of ranks.

    chain          every microbatch visits the layers in order, optionally interleaved
    swapped        every second microbatch visits the end stages in reverse (pipeline/swapped_plan.py);
                   validation uses a chain with the same split
    single rank    with `swap` and `stages`: the swapped order of that many stages in one process, as a reference
    repartitioned  the stages that the coordinator chose for the remaining ranks (proto/planning/elastic_planner.py)

Stages are swapped if the script passes `swap`, or under `--recovery neighbours+`, which also adds shadows. Each rank
must then identify the blocks among all layers before it can communicate, so it calls every layer function once for its
shapes, without initialising weights. (The meta device would also work, but an arange on it imports torch's compiler:
820 modules, and seconds in every replacement.) Ranks compare a digest of the plan when they join.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Final

import torch
from torch import nn

from holdfast.proto.errors import ConfigError
from holdfast.proto.planning.default_split import Loads, lengths, unknown_loads
from holdfast.proto.planning.plan import (
    INITIAL_PARTITION,
    Partition,
    Plan,
    ScheduleKind,
    Stage,
    grouped,
    longest_run,
    staged_plan,
    stages_of,
    ungrouped,
)
from holdfast.proto.planning.planner import choose_grid, grid_plan, share
from holdfast.proto.recovery.fallback import Mode
from holdfast.proto.recovery.kinds import component_of

from .config import TrainerConfig
from .layers.state import LayerSpec, block_path, build_layer, kind_of
from .parallel.tensor_group import TensorGroup
from .pipeline.swapped_plan import alone, swap_costs, swap_split, swapped_plan

WORTH_A_HINT: Final = 1.1


@dataclass(frozen=True, slots=True)
class Layout:
    """The arrangement of a job's layers over pipeline stages and replicas."""

    config: TrainerConfig
    layers: int
    stages: int
    replicas: int
    swap: bool = False
    shadows: bool = False
    single: bool = False
    """Whether one rank runs all stages."""
    blocks: tuple[int, ...] = ()
    """Indices of the identically shaped layers. Set only if stages are swapped."""
    loads: Loads | None = None
    """Balances the stages if the script passes no split. None means that all layers are equal."""
    group: TensorGroup = field(default_factory=TensorGroup)
    """With tensor parallelism, the stages and replicas are made of groups of ranks."""
    interleave: int = 1

    @staticmethod
    def of(
        config: TrainerConfig,
        layers: Sequence[LayerSpec],
        world_size: int,
        recovery: Mode,
        loads: Loads | None = None,
        group: TensorGroup | None = None,
    ) -> Layout:
        """Choose the layout. Raises ConfigError if the arguments do not allow one."""
        plus = recovery == "neighbours+"
        if not (config.swap or plus):
            stages, replicas = _grid(config, world_size)
            if (
                not config.in_rounds
                and config.accumulate > 1
                and config.step_microbatches < replicas * config.accumulate
            ):
                raise ConfigError(
                    f"{replicas} replicas need {replicas * config.accumulate} microbatches per step with accumulate="
                    f"{config.accumulate}, got {config.step_microbatches}: each replica runs complete groups"
                )
            layout = Layout(config, len(layers), stages, replicas, loads=loads, group=group or TensorGroup())
            return replace(layout, interleave=config.interleave or layout._default_interleave(recovery))
        if config.accumulate > 1:
            raise ConfigError(
                "accumulate is incompatible with swapped stages, which alternate microbatches: remove one"
            )
        if (config.interleave or 1) > 1:
            raise ConfigError("swapped stages and interleave cannot be combined: use one of them")
        single = world_size == 1 and not plus
        ranks = (config.stages or 1) * (config.replicas or 1) if single else world_size
        stages, replicas = choose_grid(ranks, config.stages, config.replicas)
        blocks = longest_run(kinds_of(layers)) if config.blocks is None else _given(config.blocks, len(layers))
        return Layout(config, len(layers), stages, replicas, True, config.shadows or plus, single, blocks)

    def _default_interleave(self, recovery: Mode) -> int:
        """An inexact recovery's result depends on the stages, so they are then left as they are."""
        each, left = divmod(self.config.step_microbatches, self.replicas * self.config.accumulate)
        if left or recovery != "exact" or self.schedule != "zero_bubble" or self.config.split is not None:
            return 1
        return (self.loads or unknown_loads(self.layers)).fastest_interleave(self.stages, each * self.config.accumulate)

    @property
    def schedule(self) -> ScheduleKind:
        """The script's schedule, or else the fastest."""
        return self.config.schedule or "zero_bubble"

    def choices(self) -> str | None:
        """The arguments that the script has left open, with their values. None without a pipeline."""
        if self.stages == 1 or self.swap:
            return None
        split = [len(hop.layers) for hop in self.of_groups().paths[0].hops]
        chosen = {"schedule": f'"{self.schedule}"', "interleave": self.interleave, "split": split}
        return ", ".join(f"{name}={value}" for name, value in chosen.items() if getattr(self.config, name) is None)

    def training(self, division: Partition = INITIAL_PARTITION) -> Plan:
        """Return the plan of a training step."""
        plan, size = self.of_groups(division), self.config.accumulate
        if self.config.in_rounds:
            ways = sorted({*plan.paths}, key=lambda path: path.hops[0].rank)
            return replace(plan, paths=tuple(ways[at % len(ways)] for at in range(plan.microbatches)))
        return replace(plan, paths=tuple(path for path in plan.paths for _ in range(size))) if size > 1 else plan

    def of_groups(self, division: Partition = INITIAL_PARTITION) -> Plan:
        """Return the plan with one path per group of `accumulate` microbatches. The coordinator assigns such groups."""
        if division.stages:
            return self._staged(grouped(division.stages, self.group.degree))
        if not self.swap:
            size = 1 if self.config.in_rounds else self.config.accumulate
            return self._chain(self.config.step_microbatches // size, self.config.split)
        plan = swapped_plan(
            layers=self.layers,
            blocks=self.blocks,
            stages=self.stages,
            replicas=self.replicas,
            microbatches=self.config.step_microbatches,
            schedule=self.schedule,
            split=self.config.split,
            shadows=self.shadows,
        )
        return alone(plan) if self.single else plan

    def validation(self, microbatches: int, division: Partition = INITIAL_PARTITION) -> Plan:
        """Return a forward-only plan that visits the layers in order, on the ranks that host them for training.

        The plan has at least one microbatch per replica. The executor skips any beyond the requested number.
        """
        if stages := grouped(division.stages, self.group.degree):
            microbatches = max(microbatches, *(len(stage.ranks) for stage in stages))
            dealt = [tuple(map(len, share(microbatches, len(stage.ranks)))) for stage in stages]
            return self._staged([replace(s, microbatches=each) for s, each in zip(stages, dealt, strict=True)])
        microbatches = max(microbatches, self.replicas)
        if not self.swap:
            return self._chain(microbatches, self.config.split)
        plan = self._chain(microbatches, swap_split(self.layers, self.blocks, self.stages, self.config.split))
        return alone(plan) if self.single else plan

    @property
    def costs(self) -> tuple[float, ...] | None:
        """Layer costs for scheduling the training plan; None means equal costs."""
        return swap_costs(self.layers, self.blocks) if self.swap and not self.single else None

    def faster_split(self) -> list[int] | None:
        """A split that is clearly faster than the default, and needs more memory than that allows."""
        if self.config.split is not None or self.loads is None:
            return None
        stages = self.stages
        loads = self.loads
        fastest = Loads(loads.work, [0] * self.layers).split(stages, self.config.interleave or 1)
        default = loads.split(stages, self.interleave)
        is_faster = loads.busiest(default, stages) > WORTH_A_HINT * loads.busiest(fastest, stages)
        return lengths(fastest) if is_faster else None

    def initial_stages(self) -> tuple[Stage, ...]:
        """The stages of the script's own plan, as in a Partition: with every member of each tensor-parallel group."""
        return ungrouped(stages_of(replace(self, group=TensorGroup()).of_groups()), self.group.degree)

    def _staged(self, stages: Sequence[Stage]) -> Plan:
        size = max(self.stages * self.replicas, *(rank + 1 for stage in stages for rank in stage.ranks))
        return self.group.own_view(staged_plan(size, stages, self.schedule))

    def _chain(self, microbatches: int, split: Sequence[int] | None) -> Plan:
        if split is None and self.stages > 1 and (self.loads is not None or self.interleave > 1):
            split = lengths((self.loads or unknown_loads(self.layers)).split(self.stages, self.interleave))
        plan = grid_plan(
            layers=self.layers,
            stages=self.stages,
            replicas=self.replicas,
            microbatches=microbatches,
            interleave=self.interleave,
            schedule=self.schedule,
            split=split,
        )
        return self.group.own_view(plan)


def _grid(config: TrainerConfig, world_size: int) -> tuple[int, int]:
    """Return the stages and replicas. Raises ConfigError."""
    groups, left = divmod(world_size, config.tensor_parallel)
    if left:
        raise ConfigError(
            f"{world_size} ranks do not divide into groups of tensor_parallel={config.tensor_parallel}: fewer ranks "
            f"get the same results with tensor_slices={config.slices} and a smaller tensor_parallel"
        )
    try:
        return choose_grid(groups, 1 if config.in_rounds else config.stages, config.replicas)
    except ConfigError as error:
        if groups == world_size:
            raise
        raise ConfigError(f"{error.message}, counting each tensor-parallel group as one rank") from None


def _given(blocks: tuple[int, int], layers: int) -> tuple[int, ...]:
    first, last = blocks
    if not 0 <= first < last < layers:
        raise ConfigError(f"blocks must be two ascending layer indices, got {first} and {last} for {layers} layers")
    return tuple(range(first, last + 1))


def kinds_of(layers: Sequence[LayerSpec]) -> list[str]:
    """Return the kind and component of every layer, hosted or not. A function that is listed again is called once."""
    known: dict[int, str] = {}
    for index, layer in enumerate(layers):
        if id(layer) not in known:
            # Existing modules are not moved to the CPU.
            made = (
                layer
                if isinstance(layer, nn.Module)
                else build_layer(layer, index, 0, torch.device("cpu"), filled=False)
            )
            kind = kind_of(made)
            known[id(layer)] = kind and kind + component_of(block_path(made))
    return [known[id(layer)] for layer in layers]
