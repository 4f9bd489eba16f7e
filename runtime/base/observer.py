"""How the loop of either API tells the heuristics what happens, and all that they may see of it and of its rank.

    entering ▸ joined ▸ resumed ▸ first_step_begins
        each step:  note_batch ▸ admitted ▸ updated ▸ capturing ▸ committed
    ending ▸ ended

../registry.py creates the observers. Invariant: a loop without them trains, snapshots and recovers the same declared
state.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NoReturn, Protocol

from torch.optim import Optimizer

from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.recovery.disputes import Loss
from holdfast.proto.trace import TraceRequest

from .objects.findings import Findings
from .objects.protection import Protection
from .rank.config import Identity
from .state.owner import StateOwner
from .state.script import InitialSettings

Api = Literal["loop", "framework", "trainer"]


class ObservedRank(Protocol):
    """A rank's place in the job, and what an observer may report. See Session for the members."""

    identity: Identity
    trainer: int
    generation: int
    solo: bool

    def allows(self, loss: Loss) -> bool: ...
    def require(self, step: int, why: str) -> None: ...
    def refuse(self, error: ConfigError) -> NoReturn: ...
    def fail(self, reason: str) -> NoReturn: ...
    def at_success(self, call: Callable[[], None]) -> None: ...
    def unprotected(self, line: str, *, resumed_from: int) -> None: ...
    def lost_values(self, step: int, names: Sequence[str]) -> None: ...
    def changed_settings(self, step: int, changes: Sequence[str]) -> None: ...
    def mark_unprotected(self) -> None: ...


class ObservedSchedule(Protocol):
    """When the steps get snapshots. See Schedule for the members."""

    auto: bool
    every: int
    is_deferring: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Configuration:
    """What a script has set up. A Trainer has the fields from `part` on, and a script its own `optimizers`."""

    initial: InitialSettings
    optimizers: Sequence[Optimizer] = ()
    part: str = ""
    settings: Mapping[str, float] = field(default_factory=dict)
    data: object = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedLoop:
    """What an observer may use of a loop."""

    api: Api
    rank: ObservedRank
    state: StateOwner
    schedule: ObservedSchedule
    has_snapshots: bool
    configuration: Callable[[], Configuration]
    findings: Callable[[], Findings]
    protection: Callable[[], Protection]
    end: Callable[[], None] | None = None
    """Ends a script's loop after the committed step. A Trainer asks last_step() instead."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CommittedStep:
    """A step that has been counted. Unless it has `updated` the weights, it has only accumulated gradients."""

    loss: float
    updated: bool = True
    epoch: int | None = None


class LoopObserver:
    """The events of a loop, on the main thread. By default, an observer ignores each."""

    def entering(self) -> None:
        """The state of a new generation is about to be restored."""

    def joined(self) -> None:
        """The process has joined the job with this loop for the first time."""

    def configured(self, loader: object, settings: Mapping[str, object]) -> None:
        """The loop reads this loader, and its framework has these settings."""

    def last_step(self, until: int) -> int:
        """Return the step at which a Trainer is to end, whose script has asked for `until`."""
        return until

    def epochs_begin(self) -> None:
        """A loop over epochs begins."""

    def epoch_ended(self, epoch: int) -> None:
        """The code that follows an epoch's batches has run."""

    def resumed(self) -> None:
        """The state and the generators are those with which the next step begins. This may be repeated."""

    def first_step_begins(self) -> Sequence[str]:
        """The script has created its variables. Return the names of the values that a restart has lost."""
        return ()

    def step_runs(self) -> None:
        """A Trainer's loop has called step.run(), so its body has prepared the layers."""

    def restarted_data(self) -> Sequence[str]:
        """The first step after a restore has read its data. Return the names of the sources that have started over."""
        return ()

    def note_batch(self, batch: object) -> None:
        """The current step has read a batch."""

    def admitted(self) -> None:
        """The current step will count, unless something fails."""

    def updated(self, step: int) -> None:
        """The update of `step` is complete, and no snapshot has it yet."""

    def capturing(self) -> None:
        """A script's state is about to be captured, perhaps after steps that were only counted."""

    def committed(self, commit: CommittedStep) -> None:
        """The commit is complete. The observer may end the process here."""

    def idle(self) -> None:
        """The loop has no step left, and this process has trained none. The observer may end the process here."""

    def ending(self) -> None:
        """The last step is committed, and its snapshot follows."""

    def ended(self) -> None:
        """The loop has ended."""


def is_cut_short() -> bool:
    """Whether a trial runs only the first steps of this job."""
    request = os.environ.get(env.TRACE)
    return bool(request and TraceRequest.decode(request).steps)
