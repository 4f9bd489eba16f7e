"""Refuses a loop in which torch's Join lets the ranks count different numbers of steps, and then continues.

A recovery or checkpoint combines the ranks' states of one step number, which would then be different moments. A Join
with even inputs, around an evaluation, or around the last steps of the loop does not have that effect.
"""

import functools
from collections.abc import Callable
from typing import Any, ClassVar, Final

import torch
import torch.distributed as dist
from torch.distributed.algorithms.join import Join

from holdfast.proto.errors import ConfigError

from ..base.compat.features import JOIN
from ..base.compat.torch_table import TORCH
from ..base.data.loaders import length_of
from ..base.rank.session import Session
from .refusal import refuse_unless_supported

UNEVEN: Final = (
    "torch's Join with uneven inputs is not supported: the ranks have {} to {} {}, so a recovery would combine states "
    "of different moments. Give every rank the same number of batches, for example with a DistributedSampler"
)


class JoinWatch:
    """Observes the Join contexts during one loop. Its collectives run only where all ranks of a Join are."""

    _latest: ClassVar[JoinWatch | None] = None

    def __init__(self, session: Session) -> None:
        self._session = session
        self._step = 0  # The last one that this process has committed.
        self._entered: Join | None = None
        self._step_at_entry = 0
        self._steps = (0, 0)  # The smallest and largest step of the ranks once they have left a Join unevenly.
        if JoinWatch._latest is None:
            _observe("__enter__", JoinWatch._enter)
            _observe("__exit__", JoinWatch._exit)
        JoinWatch._latest = self

    def epoch_begins(self) -> None:
        """Disregard a Join around all epochs, in which the ranks step together until the first has finished."""
        self._entered = None

    def check_loader(self, loader: Any) -> None:
        """Before the job's first step, refuse loaders of different lengths in a Join that more epochs follow."""
        if self._entered is None or self._step or self._session.generation > 1:
            return
        fewest, most = _range_over_ranks(length_of(loader) or 0, self._entered)
        if 0 < fewest < most:
            self._session.refuse(ConfigError(UNEVEN.format(fewest, most, "batches in an epoch")))

    def committing(self, step: int) -> None:
        """Refuse to commit a step after the ranks have left a Join at different steps."""
        self._step = step
        if self._steps[0] != self._steps[1]:
            self._session.refuse(ConfigError(UNEVEN.format(*self._steps, "steps behind them")))

    def _enter(self, join: Join) -> None:
        self._entered = join
        self._step_at_entry = self._step

    def _exit(self, join: Join, error_type: Any = None, *_: Any) -> None:
        self._entered = None
        if error_type is not None:
            return
        fewest, most = _range_over_ranks(self._step if self._step != self._step_at_entry else 0, join)
        if fewest != most:
            self._steps = (fewest, most)


def _observe(name: str, observer: Callable[..., None]) -> None:
    original = getattr(Join, name)

    @functools.wraps(original)
    def observed(join: Join, *given: Any, **named: Any) -> Any:
        refuse_unless_supported(JOIN, TORCH)
        result = original(join, *given, **named)
        watch = JoinWatch._latest
        if watch is not None and join._enable and not join._throw_on_early_termination:
            observer(watch, join, *given, *named.values())
        return result

    setattr(Join, name, observed)


def _range_over_ranks(count: int, join: Join) -> tuple[int, int]:
    ends = torch.tensor([-count, count], device=join._device)
    dist.all_reduce(ends, dist.ReduceOp.MAX, group=join._process_group)
    return -int(ends[0]), int(ends[1])
