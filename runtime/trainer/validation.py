"""Validation of a committed state: the mean loss over the same microbatches every time. Collective, changes no state.

    due at step s ─▶ forward only, over the training plan's layout ─▶ gather ─▶ (s, loss), the same on every rank

Not here: when it is due (engine.py).
"""

from __future__ import annotations

import math
from collections.abc import Callable

import torch

from holdfast.proto.lease import Phase
from holdfast.proto.plan import Partition, Plan

from ..comm.group import Group
from ..data.source import make_source, wanted
from ..parallel.metrics import gather_metrics
from ..parallel.step_barrier import mean, merge
from ..pipeline.executor import Executor
from ..rank.heartbeat import Lease
from .config import TrainerConfig
from .layout import Layout


class Validation:
    """The validation data of a job, and its newest result."""

    def __init__(self, config: TrainerConfig, layout: Layout | None, rank: int, lease: Lease) -> None:
        """Forks the processes that load data. A model has no `layout` until it is traced."""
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
        """Step and loss of the newest validation in this generation."""
        self.metrics: dict[str, float] = {}
        """Of that validation."""

    def prepare(
        self,
        layout: Layout,
        division: Partition,
        names: tuple[str, ...] | None,
        make_executor: Callable[[Plan], Executor],
    ) -> None:
        """The layers of a partition are built. `names`: see DataSource."""
        plan = layout.validation(self._count, division)  # of more paths if there are more replicas
        self.source.want(wanted(plan, self._rank, every_hop=self._config.model is not None))
        self.source.names, self._executor = names, make_executor(plan)

    def attach(self, group: Group) -> None:
        """A new generation: what was validated before may have to be done again by a replacement, so by all."""
        assert self._executor is not None
        self._executor.attach(group)
        self.newest = None

    def run(self, group: Group, step: int) -> tuple[int, float]:
        """Validate the state after `step`. Raises Fenced or PeerLost."""
        self._lease.renew(Phase.USER)
        assert self._executor is not None
        self.source.begin(1)  # every validation sees the same
        outcome = self._executor.run(1, self.source, None, first=self._count)
        vector = torch.full((2 * self._count,), math.nan, dtype=torch.float64)
        for microbatch, (value, tokens) in outcome.losses.items():
            vector[microbatch], vector[self._count + microbatch] = value, tokens
        self._lease.renew(Phase.WAITING)
        values = merge(group.allgather(vector))
        self.metrics = gather_metrics(group, outcome.metrics) if self._config.metrics is not None else {}
        self.newest = (step, mean(values[: self._count], values[self._count :]))
        return self.newest
