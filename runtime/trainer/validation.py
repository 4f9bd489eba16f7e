"""Validation of a committed state: the mean loss over the same microbatches every time.

It is a collective that runs forward passes in the training layout, changes no state, and gives every rank the same
result.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import torch

from holdfast.proto.lease import Phase
from holdfast.proto.planning.plan import Partition, Plan

from ..base.rank.heartbeat import Lease
from .comm.group import Group
from .config import TrainerConfig
from .data_source import make_source, wanted
from .layout import Layout
from .parallel.metrics import gather_metrics
from .parallel.step_barrier import mean, merge
from .pipeline.executor import Executor


class Validation:
    """A job's validation data and its latest result."""

    def __init__(self, config: TrainerConfig, layout: Layout | None, rank: int, lease: Lease) -> None:
        """Create the data source and fork its worker processes. `layout` is None until a model is traced."""
        self._count = config.validation_microbatches or config.step_microbatches
        self.source = make_source(
            config.validation,
            microbatch_size=config.microbatch_size,
            microbatches=self._count,
            seed=config.seed,
            shuffle=False,
            wanted=wanted(layout.validation(self._count), rank) if layout is not None else {0: 1},
            once=True,
        )
        self._executor: Executor | None = None
        self._config, self._rank, self._lease = config, rank, lease
        self.newest: tuple[int, float] | None = None
        """Step and loss of the latest validation in this generation."""
        self.metrics: dict[str, float] = {}
        """Metrics of the latest validation."""

    def prepare(
        self,
        layout: Layout,
        division: Partition,
        names: tuple[str, ...] | None,
        make_executor: Callable[[Plan], Executor],
    ) -> None:
        """Set up validation after the layers of a partition are built. For `names`, see DataSource."""
        plan = layout.validation(self._count, division)  # has at least one path per replica
        self.source.want(wanted(plan, self._rank, every_hop=self._config.model is not None))
        self.source.names, self._executor = names, make_executor(plan)

    def attach(self, group: Group) -> None:
        """Start a new generation. A replacement may have to repeat the last validation, so all ranks repeat it."""
        assert self._executor is not None
        self._executor.attach(group)
        self.newest = None

    def is_due(self, step: int) -> bool:
        """Whether the state after `step` has yet to be validated."""
        every = self._config.validate_every
        return bool(every and step and step % every == 0) and self.result(step)[0] is None

    def result(self, step: int) -> tuple[float | None, dict[str, float]]:
        """Return the loss and metrics of `step`, if it was validated."""
        return (self.newest[1], self.metrics) if self.newest is not None and self.newest[0] == step else (None, {})

    def run(self, group: Group, step: int) -> tuple[int, float]:
        """Validate the state after `step`. Raises Fenced or PeerLost."""
        self._lease.renew(Phase.USER)
        assert self._executor is not None
        self.source.begin(1)  # every validation uses the same data
        outcome = self._executor.run(1, self.source, None, first=self._count)
        vector = torch.full((2 * self._count,), math.nan, dtype=torch.float64)
        for microbatch, (value, tokens) in outcome.losses.items():
            vector[microbatch], vector[self._count + microbatch] = value, tokens
        self._lease.renew(Phase.WAITING)
        values = merge(group.allgather(vector))
        self.metrics = gather_metrics(group, outcome.metrics) if self._config.metrics is not None else {}
        self.newest = (step, mean(values[: self._count], values[self._count :]))
        return self.newest
