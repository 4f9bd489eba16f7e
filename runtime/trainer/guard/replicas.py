"""Compares complete checksums of a Trainer's replicas and tied weights.

    they differ ─┬─ under --audit-every, the first time ──▶ a recovery from a step at which they were equal, if any
                 └─ otherwise ──▶ the script may mean it: one warning, no more comparisons, and each replica
                                  snapshots all of its state

No replica is taken for the right one, because the other's wrong weights have entered the gradients of both.
Each share of the state is snapshotted with the checksums of all of it. The next step's barrier compares those, and so
do the saver and a restore. A step that is due for a checkpoint or an audit is compared before it is snapshotted.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

from holdfast.proto.errors import PeerLost
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import Phase
from holdfast.proto.log import terminal
from holdfast.proto.messages.replicas import DIFFER, ReplicaSums
from holdfast.proto.recovery.bad_steps import unequal_replica

from ...base.rank.session import Session
from ...base.snapshot.buffer import CopyJob
from ...base.snapshot.replica_check import UNEQUAL, replica_checksum, stamped
from ...base.snapshot.writer import Snapshots
from ...base.state.owner import Entry
from ..comm.group import allgather_json
from ..engine import Engine
from ..parallel.step_barrier import HASHED, BarrierResult
from .state_check import StateCheck

_FIRST_STEP: Final = 2


class ReplicaCheck:
    """One rank's part in the comparisons. Main thread only, unless noted."""

    def __init__(
        self,
        engine: Engine,
        snapshots: Snapshots,
        session: Session,
        finite: StateCheck,
        on_disk: Callable[[], Iterable[int]],
    ) -> None:
        """`on_disk` lists the steps of the checkpoints."""
        self._engine = engine
        self._snapshots = snapshots
        self._session = session
        self._finite = finite
        self._on_disk = on_disk
        self._equal_step = NO_STEP
        self._equal_shares = NO_STEP  # the last step whose shares a barrier has found equal
        self._unequal_step = NO_STEP  # until they are equal after a later step, since a redo omits the loop's body
        self._undoing = ""  # the finding, until a recovery has undone it
        self._layers: set[int] = set()
        self._peers: tuple[int, ...] = ()
        self._shares_snapshots = False
        self._may_be_mixed = False
        snapshots.before_copy = self._stamped

    def restored(self, source: str, *, is_complete: bool, mixed: Collection[int]) -> None:
        """Follow the generation's plan, and compare the state from `source` if that `is_complete`. Collective.

        `mixed` are the steps whose shares have differed.
        """
        engine = self._engine
        engine.share_balance = 0
        self._equal_shares = NO_STEP
        if source == "peer" and engine.step in mixed:
            self._report_spread()
        self._layers = {layer for layer in engine.plan.worked(engine.rank) if not engine.rescales(layer)}
        self._peers = engine.peers()
        self._shares_snapshots = len(self._peers) > 1
        self._may_be_mixed = self._shares_snapshots and source in ("snapshot", "parity", "peer")
        if is_complete:
            self.compare()

    def step_begins(self) -> None:
        """Make the first comparison, so that a recovery knows what the script means. Collective, like compare()."""
        if self._engine.step == _FIRST_STEP and self._engine.layout.replicas > 1:
            self.compare()

    def shares_differ(self, gathered: BarrierResult) -> bool:
        """Take note of the barrier of the step that was just applied. All ranks agree."""
        self._engine.share_balance = 0
        if gathered.shares_differ:
            self._equal_step = max(self._equal_step, self._equal_shares)
        elif gathered.sealed == self._engine.step - 1:
            self._equal_shares = gathered.sealed
        return gathered.shares_differ

    def is_due(self, *, is_last: bool) -> bool:
        """Whether the step that was just applied may get a checkpoint, or borders on an audit. All ranks agree."""
        step = self._engine.step
        identity = self._session.identity
        durability = self._snapshots.durability
        is_saved = NO_STEP < durability.due <= step and min(durability.sealed, self._equal_step) < durability.due
        is_audited = identity.audits(step) or identity.audits(step + 1)
        return is_saved or is_audited or (is_last and bool(identity.checkpoints))

    def compare(self) -> None:
        """Collective. Raises Fenced, or PeerLost for a generation that undoes steps or separates the replicas."""
        engine = self._engine
        if engine.replicas_differ:
            return
        self._session.lease.renew(Phase.SNAPSHOT)
        own = self._checksums(engine.entries())
        self._session.lease.renew(Phase.WAITING)
        rows = allgather_json(engine.group, [own, self._equal_step, self._unequal_step])
        self._equal_step = max(row[1] for row in rows.values())  # A replacement knows neither.
        self._unequal_step = max(row[2] for row in rows.values())
        if difference := _difference({rank: row[0] for rank, row in rows.items()}):
            self._resolve(f"after step {engine.step}, {difference}", dict(own))
            return
        self._may_be_mixed = False
        self._equal_step = engine.step
        if engine.step > self._unequal_step:
            self._unequal_step = NO_STEP

    def trusted(self, steps: Iterable[int]) -> frozenset[int]:
        """Those of the steps from which the next generation may resume."""
        return frozenset(step for step in steps if not self._undoing or step <= self._equal_step)

    def resuming(self, step: int, *, replicas_differ: bool) -> None:
        """Begin a generation at `step`. Other hosts' parity may have kept one that the job had to undo."""
        self._engine.replicas_differ |= replicas_differ
        if not self.trusted([step]):
            self._session.lacks(step, f"{self._undoing}, and the job could not return to a step before that")
        self._undoing = ""

    def _resolve(self, finding: str, checksums: Mapping[str, int]) -> None:
        """In an audited job, undo the steps since the replicas were equal. Or else let them differ. Collective."""
        engine = self._engine
        self._finite.check(scan=True, buffers=False)  # A NaN shows which replica is wrong.
        self._snapshots.just_in_time.nothing_to_save()
        held = {step for slots in self._snapshots.arenas.held().values() for step in slots.get(engine.rank, ())}
        equal = {step for step in (*held, *self._on_disk()) if 0 < step <= self._equal_step}
        self._drop(held - equal)
        # This also keeps the job from ending, and saving its newest snapshots, before all ranks have dropped them.
        rows = allgather_json(engine.group, [sorted(equal), self._shares_snapshots]).values()
        may_undo = self._session.identity.audit_every > 0 and self._unequal_step == NO_STEP
        if may_undo and set.intersection(*(set(steps) for steps, _ in rows)):
            self._unequal_step = engine.step
            self._undoing = finding
            engine.forget()
            raise PeerLost(finding)
        self._drop(held if self._shares_snapshots else ())  # A share no longer restores any rank.
        self._accept(checksums)
        if self._session.managed and any(shares for _, shares in rows):
            raise PeerLost("each replica now snapshots all of its state")  # The parity is placed for shares.

    def _drop(self, steps: Collection[int]) -> None:
        for step in steps:
            self._snapshots.discard(step)
            self._snapshots.arenas.drop(self._engine.rank, step)  # An earlier process may have written it.
        if steps:
            self._snapshots.arenas.reconnect()  # The manager no longer has the buffers that this rank maps.

    def _accept(self, checksums: Mapping[str, int]) -> None:
        """Continue with replicas that differ. The coordinator warns when it has compared their checksums."""
        engine = self._engine
        session = self._session
        engine.replicas_differ = True
        self._shares_snapshots = False
        self._snapshots.arenas.invalidate_size()
        session.send(ReplicaSums(session.generation, engine.step, checksums))
        if not (session.managed or engine.rank):
            terminal.warning(DIFFER.format(step=engine.step))
        if self._may_be_mixed:
            self._report_spread()

    def _report_spread(self) -> None:
        engine = self._engine
        engine.lossy.began(engine.step + 1)
        self._session.lacks(engine.step, f"the replicas differ, and rank {engine.rank} was restored from another one")

    def _stamped(self, job: CopyJob) -> CopyJob:
        """Add its checksums to a share, or none if its step has been compared (copy thread)."""
        if not self._shares_snapshots:
            return job
        engine = self._engine
        sums = {} if job.step == self._equal_step else dict(self._checksums(job.all_entries))
        first, *others = self._peers
        engine.share_balance = sum(sums.values()) * (len(others) if engine.rank == first else -1) & HASHED
        return stamped(job, sums, is_share=True, must_agree=True)

    def _checksums(self, entries: Iterable[Entry]) -> list[tuple[str, int]]:
        """The checksums of what other ranks may have too, each with its name (any thread)."""
        engine = self._engine
        member = f" (member {engine.tensor_group.index})" if engine.tensor_group.degree > 1 else ""
        layers = defaultdict(list)
        for entry in filter(self._is_common, entries):
            if (layer := int(entry.name.partition(".")[0])) in self._layers:
                layers[f"layer {layer}"].append(entry)
        weights = {entry.name: entry for own in layers.values() for entry in own if entry.state == "weight"}
        ties = () if engine.lossy.allowed else engine.ties  # An inexact recovery may rebuild one place.
        tied = [(tie.names[0], [weights[name]]) for tie in ties for name in tie.names if name in weights]
        return [(name + member, replica_checksum(own)) for name, own in (*layers.items(), *tied)]

    def _is_common(self, entry: Entry) -> bool:
        """A script may use a frozen weight like a buffer, unless the replicas share their snapshots."""
        if entry.state == "buffer" or (entry.frozen and not self._shares_snapshots):
            return False
        return not self._engine.config.zero or (entry.state == "weight" and entry.whole is None)


def _difference(checksums: Mapping[int, Iterable[tuple[str, int]]]) -> str:
    """Describe the first copies that differ, given each rank's checksums. Empty if all are equal."""
    first: dict[str, tuple[int, int]] = {}
    for rank, own in checksums.items():
        if found := unequal_replica(first, rank, own):
            return f"the copies of {found[0]} {UNEQUAL} {found[1]} and {rank}"
    return ""
