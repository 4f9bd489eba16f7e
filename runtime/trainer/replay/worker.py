"""A Trainer's worker under `holdfast replay`: one process computes what all ranks of the job computed.

    checkpoint or initial state ▸ earlier steps, each compared with the record ▸ the step, watched ▸ verdict ▸ exit

Invariants: there is no agent, so nothing is snapshotted or saved; and the process ends inside `step.run()`, so the rest
of the script cannot overwrite the job's results.
"""

import contextlib
import functools
import itertools
import math
import mmap
import os
import re
import shutil
import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NoReturn

import torch

from holdfast.proto import env
from holdfast.proto import exit_codes as exits
from holdfast.proto.errors import JobFailed
from holdfast.proto.lease import PAGE_BYTES, LeasePage
from holdfast.proto.log import terminal
from holdfast.proto.messages.rank import Form, Participant, Restored, Source
from holdfast.proto.planning.planner import choose_grid
from holdfast.proto.replay import ReplayRequest, TrainerRecord

from ...base.rank.config import Identity
from ...base.rank.fault_injection import Injector
from ...base.rank.heartbeat import Lease
from ..comm.group import Group
from ..config import TrainerConfig
from ..saved_slices import with_saved_slices
from ..session import TrainerSession
from ..worker import Worker
from .nonfinite import NonFiniteSearch, NonFiniteTensor
from .verdict import Comparison, layout_doubts


class _PassObserver(Injector):
    """Injects nothing, and uses the executor's injection points to learn which pass is running."""

    search: NonFiniteSearch | None = None

    def at(self, point: str, step: int = -1, microbatch: int = -1) -> None:
        if self.search is not None and point in ("forward", "backward"):
            self.search.begin_pass(microbatch, forward=point == "forward")


@functools.cache
def _read(path: str) -> tuple[ReplayRequest, Iterator[int], Comparison]:
    """Return what the script's trainers share: the request, the source of their numbers, and the results so far."""
    request = ReplayRequest.decode(Path(path).read_text())
    return request, itertools.count(1), Comparison(several=len(request.trainers) > 1, doubts=[*request.doubts])


@dataclass(frozen=True, slots=True)
class Replay:
    """One trainer's part of a replay."""

    request: ReplayRequest
    trainer: int
    record: TrainerRecord
    comparison: Comparison
    observer: _PassObserver
    session: TrainerSession

    @staticmethod
    def from_environment() -> Replay | None:
        """Return the next trainer's part if `holdfast replay` runs this script."""
        if not (path := os.environ.get(env.REPLAY)):
            return None
        request, numbers, comparison = _read(path)
        trainer = next(numbers)
        record = request.trainers[trainer - 1] if trainer <= len(request.trainers) else TrainerRecord()
        resume = f"{record.start}:{record.checkpoint}" if record.checkpoint else ""
        identity = Identity(
            0,
            0,
            1,
            0,
            job="",
            token="",
            agent="",
            manager_socket="",
            coordinator="",
            snapshots=False,
            resume=resume,
        )
        page = LeasePage(memoryview(mmap.mmap(-1, PAGE_BYTES)))
        observer = _PassObserver(0, (), page)
        return Replay(
            request, trainer, record, comparison, observer, TrainerSession(identity, None, Lease(page), observer)
        )


def on_one_rank(config: TrainerConfig, request: ReplayRequest) -> TrainerConfig:
    """Return the configuration with which one rank computes the job's results. Raises ConfigError."""
    plus = request.recovery == "neighbours+"
    config = replace(config, tensor_parallel=1, tensor_slices=config.slices)
    if not (config.swap or plus):
        zero = 2 if config.expert_slices else 0
        return replace(config, stages=1, replicas=1, split=None, interleave=1, schedule="1f1b", zero=zero)
    # The order of the layers depends on the stages, which a single rank then emulates.
    ranks = request.world_size if request.world_size > 1 else (config.stages or 1) * (config.replicas or 1)
    stages, replicas = choose_grid(ranks, config.stages, config.replicas)
    return replace(config, stages=stages, replicas=replicas, swap=True, shadows=config.shadows or plus, zero=0)


class ReplayWorker(Worker):
    """Runs the steps up to the requested one, and then ends the process."""

    def __init__(self, config: TrainerConfig, replay: Replay) -> None:
        """Raises ConfigError."""
        self._replay, request = replay, replay.request
        self.job_ranks = request.world_size
        self._is_target = replay.trainer == len(request.trainers)
        self._search = NonFiniteSearch(self._found)
        if threads := re.search(r"\bthreads (\d+)", replay.record.numerics):
            torch.set_num_threads(int(threads[1]))
        loss = self._search.around_loss(config.loss) if config.loss is not None else None
        config = with_saved_slices(config, replay.session.identity, 1)
        super().__init__(replace(on_one_rank(config, request), loss=loss), replay.session)
        self.checkpoints.compared = True  # A replay changes the layout on purpose.
        buffers = any(map(self.engine.state.buffers, self.engine.state.modules)) or bool(self.engine.state.extra())
        replay.comparison.doubts += layout_doubts(config, request.world_size, has_buffers=buffers)

    def enter(self, formed: Form, group: Group | None) -> Restored:
        """Start from the checkpoint, if there is one."""
        record = self._replay.record
        if record.checkpoint:
            formed = Form(formed.generation, (Participant(0, 0, 0, Source("disk")),), record.start, fresh=True)
        restored = super().enter(formed, group)
        self._replay.comparison.begin(self._replay.trainer, record, self.engine.compute_identity)
        return restored

    def train_step(self) -> None:
        """Run and compare the next step. After the requested step, print the verdict and end the process."""
        number, comparison = self.step + 1, self._replay.comparison
        requested = self._is_target and number == self._replay.request.step
        try:
            with self._searching() if requested else contextlib.nullcontext():
                super().train_step()
        except JobFailed as stop:
            comparison.stopped(number, stop.message, requested=requested)
            self._exit(comparison.conclude())
        report = self.engine.report
        assert report is not None
        comparison.add(report)
        if requested:
            comparison.show(report)
            if not self._search.found:
                overflow = "" if math.isfinite(report.grad_norm) else ", but the sum of the gradients overflowed"
                print(f"no non-finite tensor{overflow}")
            self._exit(comparison.conclude())

    @contextlib.contextmanager
    def _searching(self) -> Iterator[None]:
        engine, search = self.engine, self._search
        self._replay.observer.search = search
        search.check_state(engine.entries(), "before the step")
        with search.watching(engine.state.modules, engine.model.module if engine.model is not None else None):
            yield
        search.check_state(engine.entries(), "after the update")

    def finish(self) -> list[str]:
        """Finish an earlier trainer. The script must not continue after the loop of the requested one."""
        if self._is_target:
            step = self._replay.request.step
            terminal.error(f"error: the script's loop ends at step {self.last_step}, before step {step}")
            self._exit(exits.USAGE)
        return super().finish()

    def _found(self, found: NonFiniteTensor, tensor: torch.Tensor) -> None:
        title = "first NaN" if len(self._search.found) > 1 else "first non-finite tensor"
        print(f"{title}: {found.what}\n  {found.shape}: {found.nans} NaN, {found.infinities} infinite")
        if found.microbatch >= 0:
            samples = list(self.engine.prefetcher.source.samples(self._replay.request.step, found.microbatch))
            print(f"  microbatch {found.microbatch}, samples {samples or 'unknown (the data has no indices)'}")
        if self._replay.request.debug:
            print("`tensor` is that tensor; `up` leads to the frames that computed it")
            breakpoint()

    def _exit(self, code: int) -> NoReturn:
        shutil.rmtree(self._replay.request.scratch, ignore_errors=True)
        for stream in filter(None, (sys.stdout, sys.stderr)):
            with contextlib.suppress(OSError, ValueError):
                stream.flush()
        os._exit(code)
