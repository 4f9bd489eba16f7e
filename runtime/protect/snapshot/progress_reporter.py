"""Sends a script's progress to the coordinator: the snapshots that a rank holds, and the fingerprints of its steps.

On an accelerator a fingerprint is ready only when the device has finished the step. A thread waits for that, so the
training loop does not. Invariant: messages are sent in the order in which they were made.
"""

import os
from collections.abc import Callable, Iterable
from concurrent.futures import Future, wait
from dataclasses import replace
from functools import cache
from typing import Any

from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.messages.fingerprint import COMPARED_STEPS, INDICES, REPLICATED, SAMPLES, UNREPEATABLE, Fingerprint
from holdfast.proto.messages.rank import SnapshotReport
from holdfast.proto.recovery.disputes import Level

from ...base.device.backend import Device
from ...base.device.streams import polling_thread
from ...base.rank.session import Session
from ...base.snapshot.fingerprints import Digests, Fingerprinter, sample_batch
from ...base.snapshot.state_samples import Sample
from ...base.state.owner import Entry
from ..data.loader import BatchRead
from ..state.script_state import ScriptState
from .comparison import StepComparison


def verification_mode() -> str:
    """How the user wants recoveries to be verified. Raises ConfigError."""
    if (value := os.environ.get(env.VERIFY) or "on") not in ("on", "passive", "off"):
        raise ConfigError(f"{env.VERIFY} must be on, passive or off, got {value!r}")
    return value


class Reporter:
    """Reports one rank's snapshots and fingerprints. Main thread only, unless noted."""

    def __init__(
        self,
        state: ScriptState,
        session: Session,
        device: Device,
        send: Callable[[SnapshotReport], None],
        *,
        passive: bool,
    ) -> None:
        """`send` must not block. With `passive`, no step is recomputed only to verify it. Raises ConfigError."""
        self._state, self._session, self._send = state, session, send
        mode = verification_mode()
        self._passive = passive or mode == "passive"
        self.verifies = mode != "off" and session.managed and session.identity.snapshots
        self._device = device
        self._fingerprinter = Fingerprinter(device)
        self.comparison = StepComparison(state, session, device, enabled=self.verifies, passive=self._passive)
        self._updates = 0  # Since the last snapshot.
        self._read_step = 0  # The last step whose first batch was noted.
        waits = self.verifies and device.mark() is not None
        self._thread = polling_thread("holdfast-reporter", device.device) if waits else None
        self._latest: Future[None] | None = None

    def has_sent(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` for the reports that await the device, and return whether all are out (any thread)."""
        return self._latest is None or bool(wait([self._latest], timeout_s).done)

    def note_batch(self, batch: Any) -> None:
        """Include `batch` in the next fingerprint."""
        if self.verifies and self.comparison.is_wanted:
            self._fingerprinter.note_batch(batch)
            self.comparison.note_batch(batch)

    def note_read(self, read: BatchRead) -> None:
        """Include the first batch of a step and its indices, as parts that name its dataset and its sampler."""
        step = self._state.step + 1
        if not (self.verifies and self.comparison.is_wanted) or step == self._read_step:
            return
        self._read_step = step
        indices = {INDICES + sampler: digest for sampler, digest in read.indices.items()}
        samples = sample_batch(SAMPLES + read.dataset, read.batch, self._device)
        self._fingerprinter.note_parts(lambda: indices | samples())
        self.comparison.note_parts(lambda: indices | samples())

    @property
    def fingerprints_next(self) -> bool:
        """Whether the next update is among the first that a recovery from the last snapshot would recompute."""
        return self._updates < COMPARED_STEPS

    def next_step(self, *, may_resume_here: bool) -> None:
        """After updated(): note the next step's data only if a recovery may compare it."""
        follows = self.fingerprints_next
        self.comparison.want(is_wanted=may_resume_here or follows, follows_snapshot=follows)

    def forget(self) -> None:
        """Discard what was noted in steps that will be computed again."""
        self._updates = 0
        self._read_step = 0
        self.comparison.want(is_wanted=True, follows_snapshot=True)
        self._fingerprinter.skip()

    def send(self, report: SnapshotReport) -> None:
        """Report the snapshots without a fingerprint (any thread)."""
        self._in_order(lambda: self._send(report))

    def snapshotted(self, report: SnapshotReport, entries: Iterable[Entry]) -> None:
        """Report the step that has just been committed, whose snapshot has these entries."""
        self._updates = 0
        self.comparison.want(is_wanted=True, follows_snapshot=True)
        if not self.verifies:
            self.send(report)
            return
        fingerprint = self._take(report.step + 1, entries)
        self._in_order(lambda: self._send(replace(report, fingerprint=fingerprint())))

    def updated(
        self, step: int, report: SnapshotReport | None, sample: Sample | None, *, compares: bool = False
    ) -> None:
        """Report a step that gets no snapshot, with `report` if there are any to report.

        It gets a fingerprint if it is among the first steps that a recovery would recompute, or if that
        `compares` the replicas. Otherwise a `sample` is reported for their comparison.
        """
        self._updates += 1
        if self.verifies and (compares or self._updates <= COMPARED_STEPS):
            self._state.entries()
            taken = self._take(step, ())
        elif self.verifies and sample is not None:
            taken = self._take(step, (), lambda: {REPLICATED: sample.digest()})
        else:
            self._fingerprinter.skip()
            if report is not None:
                self.send(report)
            return
        self._in_order(lambda: self._session.send(taken() if report is None else replace(report, fingerprint=taken())))

    def _take(self, step: int, entries: Iterable[Entry], sampled: Digests | None = None) -> Callable[[], Fingerprint]:
        state, generation = self._state, self._session.generation
        parts = cache(self._fingerprinter.take(sampled or state.listed, entries, state.param_groups))
        if sampled is None:
            self.comparison.finished(step, parts)
        marks = {UNREPEATABLE: 1} if self.comparison.judge.noise < Level.END else {}
        peers = state.peers()
        place = peers.index(self._session.identity.rank)
        neighbours = (*peers[max(0, place - 1) : place], *peers[place + 1 : place + 2])
        sums: Callable[[], tuple[float, ...]] = tuple
        if sampled is None and self.comparison.has_noise:
            sums = self._fingerprinter.sums(state.listed)
        return lambda: Fingerprint(generation, step, parts() | marks, neighbours, self._passive, sums())

    def _in_order(self, send: Callable[[], None]) -> None:
        if self._thread is None:
            send()
        else:
            self._latest = self._thread.submit(send)
