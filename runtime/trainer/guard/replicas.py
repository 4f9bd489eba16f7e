"""Compares complete checksums of a Trainer's replicas and tied weights.

    they differ ─┬─ under --audit-every, the first time ──▶ a recovery from a step at which they were equal, if any
                 └─ otherwise ──▶ the script may mean it: one warning, no more comparisons, and each replica
                                  snapshots all of its state

No replica is taken for the right one, because the other's wrong weights have entered the gradients of both.
A step is compared before it is snapshotted. A checkpoint that the ranks cannot foresee, as at a stop, is left to the
saver, which compares the checksums in their snapshots (ckpt/saver/replica_gate.py).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from typing import Final

from torch import nn

from holdfast.ckpt.memory import metadata as blob
from holdfast.proto.errors import PeerLost
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import Phase, Word
from holdfast.proto.log import terminal
from holdfast.proto.messages.replicas import DIFFER, ReplicaSums

from ...base.rank.session import Session
from ...base.snapshot.buffer import CopyJob
from ...base.snapshot.replica_check import replica_checksum
from ...base.snapshot.replica_shards import marked
from ...base.snapshot.writer import Snapshots
from ...base.state.owner import Entry
from ..comm.group import allgather_json
from ..engine import Engine
from .state_check import StateCheck

UNEQUAL: Final = "differ between ranks"
"""Part of the reason for a generation that undoes steps. They should differ from their first computation."""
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
        self._unequal_step = NO_STEP  # until they are equal after a later step, since a redo omits the loop's body
        self._undoing = ""  # the finding, until a recovery has undone it
        self._layers: set[int] = set()
        self._shares_snapshots = False
        self._may_be_mixed = False
        snapshots.before_copy = self._stamped

    def restored(self, source: str, *, is_complete: bool) -> None:
        """Follow the generation's plan, and compare the state from `source` if that `is_complete`. Collective."""
        engine = self._engine
        self._layers = {
            layer for layer in engine.plan.worked(engine.rank) if not _rescales(engine.state.modules[layer])
        }
        self._shares_snapshots = len(engine.peers()) > 1
        self._may_be_mixed = self._shares_snapshots and source in ("snapshot", "parity", "peer")
        if is_complete:
            self.compare()

    def step_begins(self) -> None:
        """Make the first comparison, so that a recovery knows what the script means. Collective, like compare()."""
        if self._engine.step == _FIRST_STEP and self._engine.layout.replicas > 1:
            self.compare()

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
            self._session.inexact(step, f"{self._undoing}, and the job could not return to a step before that")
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
            engine.lossy.began(engine.step + 1)
            session.inexact(engine.step, f"the replicas differ, and rank {engine.rank} was restored from another one")

    def _stamped(self, job: CopyJob) -> CopyJob:
        """Mark a share that has been compared, or add its checksums if it may become a checkpoint (copy thread)."""
        snapshots = self._snapshots
        if not self._shares_snapshots or not self._session.identity.checkpoints:
            return job
        is_stopping = self._session.lease.page.get(Word.STOP_REQUEST)
        if job.step == self._equal_step:
            sums = {}
        elif is_stopping or snapshots.schedule.auto or snapshots.saver.may_want(job.step, snapshots.durability):
            sums = dict(self._checksums(job.all_entries))
        else:
            return job
        stamp, _ = blob.encode({"checksums": {"sums": sums, "must_agree": True}})
        return replace(job, metadata=marked(blob.merged([blob.unmarked(job.metadata), stamp]), replicated=True))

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


def _rescales(layer: nn.Module) -> bool:
    """With `max_norm`, each replica's forward pass changes the rows that its own microbatches use."""
    return any(isinstance(part, (nn.Embedding, nn.EmbeddingBag)) and part.max_norm for part in layer.modules())


def _difference(checksums: Mapping[int, Iterable[tuple[str, int]]]) -> str:
    """Describe the first copies that differ, given each rank's checksums. Empty if all are equal."""
    first: dict[str, tuple[int, int]] = {}
    for rank, own in checksums.items():
        for name, checksum in own:
            other, expected = first.setdefault(name, (rank, checksum))
            if checksum != expected:
                return f"the copies of {name} {UNEQUAL} {other} and {rank}"
    return ""
