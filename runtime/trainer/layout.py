"""From what the user asked and how many ranks there are to the plans of training and of validation.

    chain     every microbatch visits the layers in order; interleaved if asked for
    swapped   every other one visits the ends in reverse (pipeline/swap.py); validation is a chain of the same split
    one rank  with `swap` and `stages`: the swapped order of that many stages in one process, to compare with
    stages    what a coordinator made of it for the ranks that are left (proto/elastic_planner.py)

Stages are swapped if the script says so (`swap`), or to recover by --recovery neighbours+, then with shadows. Which
layers are blocks must be known before ranks talk, for all layers and not only the hosted ones: a function that makes a
layer is called once for its shapes, with initial values left out. (torch's meta device would do, but loads its compiler
for an arange: 820 modules, seconds in every replacement.) That ranks have come to the same plan is seen from its digest
when they join. Not here: what a plan is for (engine.py), how it is made (pipeline/).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from torch import nn

from holdfast.proto.errors import ConfigError
from holdfast.proto.plan import AT_FIRST, Partition, Plan, longest_run, staged_plan
from holdfast.proto.planner import choose_grid, grid_plan, share
from holdfast.proto.recovery.fallback import Mode

from ..layers.state import LayerSpec, build_unit, kind_of
from ..pipeline.swapped_plan import alone, swap_costs, swap_split, swapped_plan
from .config import TrainerConfig


@dataclass(frozen=True, slots=True)
class Layout:
    """The grid of a job."""

    config: TrainerConfig
    units: int
    stages: int
    replicas: int
    swap: bool = False
    shadows: bool = False
    single: bool = False
    """All of it on one rank."""
    blocks: tuple[int, ...] = ()
    """Known if stages are swapped."""
    balance: tuple[float, ...] | None = None
    """Costs of the layers by which stages are cut, unless the script gives a split; None: equal costs."""

    @staticmethod
    def of(
        config: TrainerConfig,
        layers: Sequence[LayerSpec],
        world_size: int,
        recovery: Mode,
        balance: tuple[float, ...] | None = None,
    ) -> Layout:
        """Raises ConfigError, one line, for what cannot be laid out so."""
        plus = recovery == "neighbours+"
        if not (config.swap or plus):
            stages, replicas = choose_grid(world_size, config.stages, config.replicas)
            if config.accumulate > 1 and config.step_microbatches < replicas * config.accumulate:
                raise ConfigError(
                    f"{replicas} replicas need {replicas * config.accumulate} microbatches a step with accumulate="
                    f"{config.accumulate}, there are {config.step_microbatches}: one replica runs a whole group"
                )
            return Layout(config, len(layers), stages, replicas, balance=balance)
        if config.accumulate > 1:
            raise ConfigError("accumulate needs consecutive microbatches on one rank, which swapped stages alternate")
        if config.interleave > 1:
            raise ConfigError("swapped stages and interleave are two ways to visit the stages: use one of them")
        single = world_size == 1 and not plus
        ranks = (config.stages or 1) * (config.replicas or 1) if single else world_size
        stages, replicas = choose_grid(ranks, config.stages, config.replicas)
        blocks = longest_run(kinds_of(layers)) if config.blocks is None else _given(config.blocks, len(layers))
        return Layout(config, len(layers), stages, replicas, True, config.shadows or plus, single, blocks)

    def training(self, division: Partition = AT_FIRST) -> Plan:
        """The plan of a step."""
        plan, size = self.of_groups(division), self.config.accumulate
        return replace(plan, paths=tuple(path for path in plan.paths for _ in range(size))) if size > 1 else plan

    def of_groups(self, division: Partition = AT_FIRST) -> Plan:
        """The plan with one path for each group of `accumulate` microbatches. A coordinator deals out whole groups."""
        if division.stages:
            last = max(rank for stage in division.stages for rank in stage.ranks)
            return staged_plan(max(self.stages * self.replicas, last + 1), division.stages, self.config.schedule)
        if not self.swap:
            return self._chain(self.config.step_microbatches // self.config.accumulate, self.config.split)
        plan = swapped_plan(
            units=self.units,
            blocks=self.blocks,
            stages=self.stages,
            replicas=self.replicas,
            microbatches=self.config.step_microbatches,
            schedule=self.config.schedule,
            split=self.config.split,
            shadows=self.shadows,
        )
        return alone(plan) if self.single else plan

    def validation(self, microbatches: int, division: Partition = AT_FIRST) -> Plan:
        """A plan of forwards in order, which hosts what the training plan hosts.

        With fewer microbatches than replicas it is of one each: those beyond the data are left out when it is run.
        """
        if division.stages:
            microbatches = max(microbatches, *(len(stage.ranks) for stage in division.stages))
            dealt = [tuple(map(len, share(microbatches, len(stage.ranks)))) for stage in division.stages]
            stages = tuple(replace(s, microbatches=each) for s, each in zip(division.stages, dealt, strict=True))
            return self.of_groups(replace(division, stages=stages))
        microbatches = max(microbatches, self.replicas)
        if not self.swap:
            return self._chain(microbatches, self.config.split)
        plan = self._chain(microbatches, swap_split(self.units, self.blocks, self.stages, self.config.split))
        return alone(plan) if self.single else plan

    @property
    def costs(self) -> tuple[float, ...] | None:
        """Costs of the units, for the schedule of the training plan; None for all the same."""
        return swap_costs(self.units, self.blocks) if self.swap and not self.single else None

    def _chain(self, microbatches: int, split: Sequence[int] | None) -> Plan:
        return grid_plan(
            units=self.units,
            stages=self.stages,
            replicas=self.replicas,
            microbatches=microbatches,
            interleave=self.config.interleave,
            schedule=self.config.schedule,
            costs=self.balance if split is None else None,
            split=split,
        )


def _given(blocks: tuple[int, int], units: int) -> tuple[int, ...]:
    first, last = blocks
    if not 0 <= first < last < units:
        raise ConfigError(
            f"blocks are the first and the last layer of one kind, got {first} and {last} of {units} layers"
        )
    return tuple(range(first, last + 1))


def kinds_of(layers: Sequence[LayerSpec]) -> list[str]:
    """The kind of every layer, hosted here or not; a function is called once for all its places in the list."""
    known: dict[int, str] = {}
    for unit, layer in enumerate(layers):
        if id(layer) not in known:
            # A module stays where it is.
            made = (
                layer if isinstance(layer, nn.Module) else build_unit(layer, unit, 0, torch.device("cpu"), filled=False)
            )
            known[id(layer)] = kind_of(made)
    return [known[id(layer)] for layer in layers]
