"""Checks that a script's declared replicas are equal, by complete checksums.

    a share, or a checkpoint's snapshot ── in the copy thread ──┬─▶ its metadata ──▶ the saver, a restore
    an audited step, the last step ── at the commit ────────────┴─▶ ReplicaSums ──▶ coordinator/script/replicas.py
    a restored state ──▶ one all-reduce in each group

Invariant: only a restore runs a collective, because ranks that train may be at different steps.
"""

import logging
from collections.abc import Callable, Iterable, Sequence

import torch
import torch.distributed as dist

from holdfast.proto.errors import SnapshotError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.replicas import ReplicaSums

from ...base.rank.session import Session
from ...base.snapshot.buffer import CopyJob
from ...base.snapshot.replica_check import replica_checksum, stamped
from ...base.snapshot.writer import Snapshots
from ...base.state.owner import Entry
from ..state.replica_groups import ReplicaGroup
from ..state.script_state import ScriptState

log = logging.getLogger(__name__)


class ReplicaCheck:
    """One rank's side of the comparison. Main thread only, unless noted."""

    def __init__(
        self, state: ScriptState, session: Session, snapshots: Snapshots, send: Callable[[ReplicaSums], None]
    ) -> None:
        """`send` must not block."""
        self.are_known_to_differ = False
        self._state = state
        self._session = session
        self._snapshots = snapshots
        self._send = send
        self._trainer = session.trainer
        self._audit_every = session.identity.audit_every
        self._compared = NO_STEP  # The last step whose checksums this generation has sent.
        self._committed = 0
        self._pending: ReplicaSums | None = None
        snapshots.before_copy = self._stamped
        snapshots.just_in_time.stamp = self._stamped_for_lost_replica
        snapshots.after_copy = self._report_copy

    def begin_generation(self) -> None:
        """Compare the restored state, if there is one. Collective."""
        state = self._state
        self._compared = NO_STEP
        self._committed = state.step
        if state.step:
            sums = self._sums(state.entries())
            seeds = state.generators.passed_seeds()
            differing = [self._check_restored(group, sums, seeds) for group in state.groups]
            if differing:
                state.generators.keep_shared([not any(each) for each in zip(*differing, strict=True)])
        elif len(state.peers()) > 1:
            # After a failure, loading a kernel that has never run may wait for a collective whose peer is lost.
            self._sums(entry for entry in state.entries() if entry.tensor.device.type != "cpu")

    def _check_restored(self, group: ReplicaGroup, sums: dict[str, int], seeds: Sequence[int | None]) -> list[bool]:
        """Return for each of the `seeds` whether it differs in the group."""
        differ, *seeds_differ = _differ_in(group, [sums.get(group.name), *seeds])
        if differ:
            self._send(ReplicaSums(self._session.generation, self._state.step, sums, trainer=self._trainer))
        return seeds_differ

    def committing(self, step: int, *, is_copied: bool) -> None:
        """Compare the state after an update that ends an audited step, unless its snapshot does that."""
        every = self._audit_every
        is_audited = every and step // every > self._committed // every
        self._committed = step
        if is_audited and not is_copied:
            self._compare_live(step)

    def ending(self, step: int) -> None:
        """Compare the final state, if a checkpoint or an audit needs that."""
        if self._session.identity.checkpoints or self._audit_every:
            self._snapshots.wait_for_copy()
            self._compare_live(step)

    def _compare_live(self, step: int) -> None:
        if self._state.groups and step != self._compared and not self.are_known_to_differ:
            self._compared = step
            is_shared = len(self._state.peers()) > 1 and self._snapshots.submitted == step
            self._send(self._report(step, self._state.entries(), is_shared=is_shared))

    def _is_wanted(self, job: CopyJob) -> bool:
        """Whether to compare replicas that each snapshot all of their state (any thread)."""
        if not self._state.groups or self.are_known_to_differ:
            return False
        if job.is_late and self._compared == NO_STEP and job.mark is not None:  # Its kernels may never have run.
            return False
        snapshots = self._snapshots
        is_due = bool(self._session.identity.checkpoints) and snapshots.saver.may_want(job.step, snapshots.durability)
        return is_due or self._audit_every > 0

    def _stamped(self, job: CopyJob) -> CopyJob:
        """Add the checksums to a snapshot's metadata (copy thread). Raises SnapshotError for a share without them."""
        self._pending = None
        if not (job.is_share or self._is_wanted(job)):
            return job
        self._pending = self._report(job.step, job.all_entries, is_shared=job.is_share)
        return _with_sums(job, self._pending)

    def _stamped_for_lost_replica(self, job: CopyJob) -> CopyJob:
        return _with_sums(job, self._report(job.step, job.all_entries, is_shared=True)) if job.is_share else job

    def _report_copy(self) -> None:
        """Only a complete copy shows that the state did not change while it was read (copy thread)."""
        if self._pending is not None:
            self._compared = self._pending.step
            self._send(self._pending)

    def _report(self, step: int, entries: Sequence[Entry], *, is_shared: bool) -> ReplicaSums:
        must_agree = self._audit_every > 0 and self._state.has_equal_replicas and not self.are_known_to_differ
        return ReplicaSums(self._session.generation, step, self._sums(entries), is_shared, must_agree, self._trainer)

    def _sums(self, entries: Iterable[Entry]) -> dict[str, int]:
        stored = [entry for entry in entries if not entry.shared]
        weights_only = not self._state.has_replicated_optimizers
        try:
            return {
                group.name: replica_checksum(group.common(stored, weights_only=weights_only))
                for group in self._state.groups
            }
        except torch.OutOfMemoryError:
            log.warning("the replicas are not compared, because the device has no memory for their checksums")
            return {}


def _with_sums(job: CopyJob, report: ReplicaSums) -> CopyJob:
    if report.is_shared and not report.sums:
        raise SnapshotError("the replicas could not be compared")
    return stamped(job, report.sums, is_share=report.is_shared, must_agree=report.must_agree)


def _differ_in(group: ReplicaGroup, values: Sequence[int | None]) -> list[bool]:
    """For each position, whether the members that know a value have different ones. Collective."""
    lowest = torch.iinfo(torch.int64).min
    pairs = [(lowest, lowest) if value is None else (value, -value) for value in values]
    extremes = torch.tensor(pairs, dtype=torch.int64, device=group.device)
    dist.all_reduce(extremes, dist.ReduceOp.MAX, group.groups[0])
    return [most != lowest and most != -negated for most, negated in extremes.tolist()]
