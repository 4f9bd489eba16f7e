"""Records a rank's steps and final state for `holdfast chaos` and `holdfast bench script` (proto/probe.py).

Invariant: it only reads the state, so a probed run computes what any other run does.
"""

from __future__ import annotations

import atexit
import contextlib
import math
import os
import sys
import time
import traceback
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook

from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.probe import HELD, RELEASED, ProbeRecord, ProbeRequest

from . import registry
from .base.observer import CommittedStep, LoopObserver, ObservedLoop, StepLimit, exit_now
from .base.snapshot.fingerprints import part_of
from .base.snapshot.finite import label, metadata_entries
from .base.snapshot.replica_check import replica_checksum
from .base.state.dtensor import local_of
from .base.state.owner import Entry

HOLD_S: Final = 30.0
POLL_S: Final = 0.02
AUTOMATIC: Final = "holdfast.runtime.protect.frameworks.automatic"


class _Records:
    """The file of one process. It stays open, so that a lack of descriptors loses no record."""

    def __init__(self) -> None:
        self.request = ProbeRequest.decode(os.environ[env.PROBE])
        self._folder = Path(self.request.folder)
        self._watches_files = False
        self._rank = int(os.environ.get("RANK", "0"))
        path = self._folder / f"{self._rank}.{os.getpid()}.jsonl"
        self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)

    def write(self, **fields: Any) -> None:
        with contextlib.suppress(OSError):  # A full disk must not change the job.
            os.write(self._descriptor, ProbeRecord(rank=self._rank, time_s=time.monotonic(), **fields).encode())

    def write_final(self, entries: Iterable[Entry], **fields: Any) -> None:
        if self.request.holds:
            os.close(os.open(self._folder / HELD, os.O_CREAT))
            deadline_s = time.monotonic() + HOLD_S
            while not (self._folder / RELEASED).exists() and time.monotonic() < deadline_s:
                time.sleep(POLL_S)
        self.write(tensors={_name(entry): replica_checksum([entry]) for entry in entries}, **fields)

    def watch_files(self) -> None:
        if self.request.steps and not self._watches_files:
            self._watches_files = True
            registry.watch_files(str(self._folder.parent))


def _name(entry: Entry) -> str:
    return label(entry) if entry.region is None else f"{label(entry)} at {entry.region}"


class Probe(LoopObserver):
    """The records of one loop. See LoopObserver for the public methods."""

    def __init__(self, loop: ObservedLoop) -> None:
        self._loop = loop
        self._owner = loop.snapshots.owner
        self._trainer = loop.session.trainer
        self._records = _Records()
        callers = {frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(sys._getframe())}
        self._is_unmodified = AUTOMATIC in callers
        self._limit = StepLimit(loop, self._records.request.steps or sys.maxsize)
        atexit.register(self._at_exit, os.getpid())

    def _place(self) -> dict[str, int]:
        session = self._loop.session
        world_size = 0 if self._loop.api == "trainer" else session.identity.world_size
        return dict(step=self._owner.step, trainer=self._trainer, generation=session.generation, world_size=world_size)

    def last_step(self, until: int) -> int:
        return self._limit.shortened(until)

    def resumed(self) -> None:
        self._records.watch_files()

    def committed(self, commit: CommittedStep) -> None:
        loss = float(commit.loss)
        fields = {"updated": commit.updated, "is_unmodified": self._is_unmodified, **self._place()}
        self._records.write(loss=None if math.isnan(loss) else loss, **fields)
        self._records.watch_files()
        self._limit.committed()

    def ending(self) -> None:
        atexit.unregister(self._at_exit)
        # A single number of an object may be a time, which no run repeats.
        held = [entry for entry in metadata_entries(self._owner.metadata()) if part_of(entry)]
        tensors = [entry for entry in held if entry.tensor.is_floating_point() and entry.tensor.numel() > 1]
        self._records.write_final([*self._owner.entries(), *tensors], **self._place())

    def ended(self) -> None:
        self._limit.ended()

    def _at_exit(self, process: int) -> None:
        """A script may leave its loop with `break`, and may take its model apart afterwards."""
        if os.getpid() == process and not hasattr(sys, "last_value") and self._loop.session.trainer == self._trainer:
            with contextlib.suppress(ConfigError, RuntimeError):
                self.ending()


class _Updates:
    """Counts the updates of a script without Holdfast, and ends it after the requested number."""

    def __init__(self) -> None:
        self._records = _Records()
        self._optimizer: Optimizer | None = None
        self._step = 0

    def __call__(self, optimizer: Optimizer, *_: Any) -> None:
        if self._optimizer is None:
            self._optimizer = optimizer
            self._records.watch_files()
        if optimizer is not self._optimizer:
            return
        self._step += 1
        self._records.write(step=self._step)
        if self._step == self._records.request.steps:
            weights = [local_of(weight).detach() for group in optimizer.param_groups for weight in group["params"]]
            entries = [Entry(str(number), "weight", weight) for number, weight in enumerate(weights)]
            self._records.write_final(entries, step=self._step)
            exit_now()


def record_updates() -> None:
    """In a script without Holdfast, take each update of the first optimizer for a step."""
    register_optimizer_step_post_hook(_Updates())
