"""Writes a rank's trace (proto/trace.py) for a trial, and ends the script after the requested number of steps.

Invariant: it only reads the state, so a recorded run computes what any other run does.

The first training that reaches the last step ends the script, so the code after its loop does not run.
"""

import atexit
import contextlib
import math
import os
import sys
import time
import traceback
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final, NoReturn, Protocol

import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook
from torch.utils.hooks import RemovableHandle

from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.trace import BATCH_NAME, HELD, RELEASED, TRACE_FOLDER, TraceRecord, TraceRequest, Variable

from .base.guard.finite import label, metadata_entries
from .base.observer import CommittedStep, LoopObserver, ObservedLoop
from .base.snapshot.fingerprints import part_of
from .base.snapshot.replica_check import replica_checksum
from .base.state.digest import digest
from .base.state.dtensor import local_of
from .base.state.owner import Entry

HOLD_S: Final = 30.0
POLL_S: Final = 0.02
AUTOMATIC: Final = "holdfast.runtime.protect.frameworks.automatic"


class Files(Protocol):
    """Logs the script's changes to files, so that the trial can undo them."""

    has_saved: bool


class Digests(Protocol):
    """The parts of a record that need the heuristics. See heuristics/search/step_digests.py."""

    def variables(self) -> dict[str, Variable]:
        """The script's variables."""

    def state(self, metadata: Mapping[str, Any]) -> tuple[dict[str, str], dict[str, str]]:
        """TraceRecord.state and TraceRecord.logged."""

    def await_loss(self, observe: Callable[[float], None]) -> None:
        """Pass the loss of the next backward pass to `observe`."""

    def close(self) -> None:
        """Stop waiting for a loss."""


class TraceFile:
    """The file of one process. It stays open, so that a lack of descriptors loses no record."""

    def __init__(self, watch_files: Callable[[Path], Files]) -> None:
        self.request = TraceRequest.decode(os.environ[env.TRACE])
        self._folder = Path(self.request.folder)
        self._watch_files = watch_files
        self._files: Files | None = None
        self._rank = int(os.environ.get("RANK", "0"))
        path = self._folder / TRACE_FOLDER / f"{self._rank}.{os.getpid()}.jsonl"
        self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)

    def steps_begin(self) -> None:
        """From now on, the changes to files of a script that is cut short can be undone."""
        if self.request.steps and self._files is None:
            self._files = self._watch_files(self._folder)

    def record(self, **fields: Any) -> TraceRecord:
        """A record of this process at this moment."""
        return TraceRecord(
            rank=self._rank,
            incarnation=int(os.environ.get(env.INCARNATION, "0")),
            time_s=time.monotonic(),
            has_saved=self._files is not None and self._files.has_saved,
            **fields,
        )

    def write(self, record: TraceRecord) -> None:
        """Append a record."""
        with contextlib.suppress(OSError):  # A full disk must not change the job.
            os.write(self._descriptor, record.encode().encode())

    def hold(self) -> None:
        """Let the trial measure the memory of the trained job, if it has asked to."""
        if not self.request.holds:
            return
        (self._folder / HELD).touch()
        deadline_s = time.monotonic() + HOLD_S
        while not (self._folder / RELEASED).exists() and time.monotonic() < deadline_s:
            time.sleep(POLL_S)


def checksums(entries: Iterable[Entry]) -> dict[str, int]:
    """Checksums of all bits of the entries, by the names that users know."""
    return {_name(entry): replica_checksum([entry]) for entry in entries}


def _name(entry: Entry) -> str:
    return label(entry) if entry.region is None else f"{label(entry)} at {entry.region}"


class Recorder(LoopObserver):
    """Records each step's time and loss, and the final state. See LoopObserver for the public methods."""

    def __init__(self, loop: ObservedLoop, file: TraceFile) -> None:
        self._loop = loop
        self._owner = loop.state
        self._trainer = loop.rank.trainer
        self._file = file
        schedule = loop.schedule
        self._snapshot_every = schedule.every if loop.has_snapshots and not schedule.auto else 1
        callers = {frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(sys._getframe())}
        self._is_unmodified = AUTOMATIC in callers
        self._last_step = file.request.steps or sys.maxsize
        self._is_shortened = False
        atexit.register(self._at_exit, os.getpid())

    def _record(self, event: str, *, steps_ahead: int = 0, **fields: Any) -> TraceRecord:
        rank = self._loop.rank
        return self._file.record(
            event=event,
            step=self._owner.step + steps_ahead,
            trainer=self._trainer,
            generation=rank.generation,
            world_size=0 if self._loop.api == "trainer" else rank.identity.world_size,
            by_script=self._loop.api == "loop",
            is_unmodified=self._is_unmodified,
            snapshot_every=self._snapshot_every,
            **fields,
        )

    def last_step(self, until: int) -> int:
        self._is_shortened = self._last_step < until
        return min(until, self._last_step)

    def resumed(self) -> None:
        self._file.steps_begin()

    def committed(self, commit: CommittedStep) -> None:
        self._write_commit(commit)
        self._file.steps_begin()
        if self._loop.end is not None and self._owner.step >= self._last_step:
            self._loop.end()
            _exit_now()

    def _write_commit(self, commit: CommittedStep, **digests: Any) -> None:
        loss = None if math.isnan(commit.loss) else float(commit.loss)
        self._file.write(self._record("commit", loss=loss, updated=commit.updated, epoch=commit.epoch, **digests))

    def ending(self) -> None:
        atexit.unregister(self._at_exit)
        self._file.hold()
        # A single number of an object may be a time, which no run repeats.
        held = [entry for entry in metadata_entries(self._owner.metadata()) if part_of(entry)]
        tensors = [entry for entry in held if entry.tensor.is_floating_point() and entry.tensor.numel() > 1]
        self._file.write(self._record("end", tensors=checksums([*self._owner.entries(), *tensors])))

    def ended(self) -> None:
        if self._is_shortened and self._owner.step == self._last_step:
            _exit_now()

    def _at_exit(self, process: int) -> None:
        """A script may leave its loop with `break`, and may take its model apart afterwards."""
        if os.getpid() == process and not hasattr(sys, "last_value") and self._loop.rank.trainer == self._trainer:
            with contextlib.suppress(ConfigError, RuntimeError):
                self.ending()


class DigestRecorder(Recorder):
    """Also records digests of all state and variables, when the loop resumes and after each step."""

    def __init__(self, loop: ObservedLoop, file: TraceFile, digests: Digests) -> None:
        super().__init__(loop, file)
        self._digests = digests
        self._restored: dict[str, int] = {}
        self._batches: list[int] = []
        self._hook: RemovableHandle | None = None
        self._has_committed = False
        self._early: list[TraceRecord] = []  # A trial takes any record for a sign that the script commits steps.

    def joined(self) -> None:
        """Take the first forward pass as the moment of resuming, for a loop that does not announce its start."""
        if self._loop.api != "trainer":
            self._restored = checksums(self._owner.entries())
            self._hook = register_module_forward_pre_hook(self._on_forward)

    def _on_forward(self, *_: Any) -> None:
        if not torch.compiler.is_compiling():
            self.resumed()

    def resumed(self) -> None:
        """Record the variables before the loop's first step. If this is called several times, the last call counts."""
        super().resumed()
        self._step_begins()
        if not self._has_committed:
            tensors = self._restored or checksums(self._owner.entries())
            self._early = [self._record("resume", tensors=tensors, variables=self._digests.variables())]

    def _step_begins(self) -> None:
        if self._hook is not None:
            self._hook.remove()
            self._hook = None
        self._batches.clear()
        self._digests.await_loss(self._on_loss)

    def note_batch(self, batch: object) -> None:
        self._batches.append(digest(batch))

    def _on_loss(self, loss: float) -> None:
        logged = {BATCH_NAME: repr(self._batches)} if self._batches else {}
        record = self._record("backward", steps_ahead=1, loss=loss, logged=logged)
        if self._has_committed:
            self._file.write(record)
        else:
            self._early.append(record)

    def _write_commit(self, commit: CommittedStep, **digests: Any) -> None:
        for record in self._early:
            self._file.write(record)
        self._early.clear()
        self._has_committed = True
        state, logged = self._digests.state(self._owner.metadata())
        logged["loss"] = repr(float(commit.loss))
        tensors = checksums(self._owner.entries())
        super()._write_commit(commit, tensors=tensors, state=state, logged=logged, variables=self._digests.variables())
        self._step_begins()

    def ended(self) -> None:
        self._digests.close()
        super().ended()


class _Updates:
    """Counts the updates of a script without Holdfast, and ends it after the requested number."""

    def __init__(self, file: TraceFile) -> None:
        self._file = file
        self._optimizer: Optimizer | None = None
        self._step = 0

    def __call__(self, optimizer: Optimizer, *_: Any) -> None:
        file = self._file
        if self._optimizer is None:
            self._optimizer = optimizer
            file.steps_begin()
        if optimizer is not self._optimizer:
            return
        self._step += 1
        file.write(file.record(event="commit", step=self._step))
        if self._step == file.request.steps:
            file.hold()
            weights = [local_of(weight).detach() for group in optimizer.param_groups for weight in group["params"]]
            entries = [Entry(str(number), "weight", weight) for number, weight in enumerate(weights)]
            file.write(file.record(event="end", step=self._step, tensors=checksums(entries)))
            _exit_now()


def record_updates(file: TraceFile) -> None:
    """In a script without Holdfast, take each update of the first optimizer for a step."""
    register_optimizer_step_post_hook(_Updates(file))


def _exit_now() -> NoReturn:
    """End the process without the rest of the script, which would save a barely trained model over a real one."""
    for stream in filter(None, (sys.stdout, sys.stderr)):
        with contextlib.suppress(OSError, ValueError):
            stream.flush()
    os._exit(0)
