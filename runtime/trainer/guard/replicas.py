"""Compares complete checksums of a Trainer's replicas and tied weights, and undoes the steps since they were equal.

    equal ▸ a bit flips ▸ steps and snapshots ▸ they differ ▸ all ranks drop their state and those snapshots
          ▸ a recovery ─┬─ from a state that is not newer than the last equal one
                        └─ there is none, or they differ again: the job ends

No replica is taken for the right one, because the other's wrong weights have entered the gradients of both.
A step is compared before it is snapshotted. A checkpoint that the ranks cannot foresee, as at a stop, is left to the
saver, which compares the checksums in their snapshots (ckpt/saver/replica_gate.py).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Final, NoReturn

from torch import nn

from holdfast.ckpt.memory import metadata as blob
from holdfast.proto.errors import PeerLost
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import Phase, Word

from ...base.rank.session import Session
from ...base.snapshot.buffer import CopyJob
from ...base.snapshot.replica_check import replica_checksum
from ...base.snapshot.replica_shards import marked
from ...base.snapshot.writer import Snapshots
from ...base.state.owner import Entry
from ..comm.group import allgather_json
from ..engine import Engine

UNEQUAL: Final = "differ between ranks"
"""Part of the reason for a generation that undoes steps. They should differ from their first computation."""
_CAUSES: Final = "a device is faulty, or the script changes the weights on each rank in its own way"


class ReplicaCheck:
    """One rank's part in the comparisons. Main thread only, unless noted."""

    def __init__(
        self, engine: Engine, snapshots: Snapshots, session: Session, on_disk: Callable[[], Iterable[int]]
    ) -> None:
        """`on_disk` lists the steps of the checkpoints."""
        self._engine = engine
        self._snapshots = snapshots
        self._session = session
        self._on_disk = on_disk
        self._equal_step = NO_STEP
        self._unequal_step = NO_STEP  # until the replicas are equal after that step
        self._undoing = ""  # the finding, until a recovery has undone it
        self._layers: set[int] = set()
        self._shares_snapshots = False
        snapshots.before_copy = self._stamped

    def restored(self, *, is_complete: bool) -> None:
        """Follow the generation's plan, and compare its state if that `is_complete`. Collective."""
        engine = self._engine
        self._layers = {
            layer for layer in engine.plan.worked(engine.rank) if not _rescales(engine.state.modules[layer])
        }
        self._shares_snapshots = len(engine.peers()) > 1
        if is_complete:
            self.compare()

    def is_due(self, *, is_last: bool) -> bool:
        """Whether the step that was just applied may get a checkpoint, or borders on an audit. All ranks agree."""
        step = self._engine.step
        identity = self._session.identity
        durability = self._snapshots.durability
        is_saved = NO_STEP < durability.due <= step and min(durability.sealed, self._equal_step) < durability.due
        return (
            is_saved or (is_last and bool(identity.checkpoints)) or identity.audits(step) or identity.audits(step + 1)
        )

    def compare(self) -> None:
        """Collective. Raises Fenced, or PeerLost to undo steps. If that cannot help, it ends the job."""
        engine = self._engine
        self._session.lease.renew(Phase.SNAPSHOT)
        own = self._checksums(engine.entries())
        self._session.lease.renew(Phase.WAITING)
        rows = allgather_json(engine.group, [own, self._equal_step, self._unequal_step])
        self._equal_step = max(row[1] for row in rows.values())  # A replacement knows neither.
        self._unequal_step = max(row[2] for row in rows.values())
        if difference := _difference({rank: row[0] for rank, row in rows.items()}):
            self._undo(f"after step {engine.step}, {difference}")
        self._equal_step = engine.step
        if engine.step >= self._unequal_step:
            self._unequal_step = NO_STEP

    def trusted(self, steps: Iterable[int]) -> frozenset[int]:
        """Those of the steps from which the next generation may resume."""
        return frozenset(step for step in steps if not self._undoing or step <= self._equal_step)

    def resuming(self, step: int) -> None:
        """End the job if it resumes from a step that it has to undo, which other hosts' parity may have kept."""
        if not self.trusted([step]):
            self._session.fail(f"{self._undoing}, and the job could not return to a step at which they were equal")
        self._undoing = ""

    def _undo(self, finding: str) -> NoReturn:
        engine = self._engine
        arenas = self._snapshots.arenas
        is_repeated = self._unequal_step != NO_STEP
        self._unequal_step = engine.step
        self._undoing = finding
        self._snapshots.wait_before_update()
        self._snapshots.just_in_time.nothing_to_save()
        engine.forget()
        held = {step for slots in arenas.held().values() for step in slots.get(engine.rank, ())}
        for step in held - self.trusted(held):
            self._snapshots.discard(step)
            arenas.drop(engine.rank, step)  # An earlier process may have written it.
        # This also keeps the job from ending, and saving its newest snapshots, before all ranks have dropped them.
        rows = allgather_json(engine.group, sorted(self.trusted([*held, *self._on_disk()])))
        if is_repeated:
            self._session.fail(f"{finding}, as they did before the steps were redone: {_CAUSES}")
        if not set.intersection(*map(set, rows.values())):
            self._session.fail(f"{finding}, and no snapshot or checkpoint is known to be from before that: {_CAUSES}")
        raise PeerLost(finding)

    def _stamped(self, job: CopyJob) -> CopyJob:
        """Add the checksums to a share that may become a checkpoint without having been compared (copy thread)."""
        snapshots = self._snapshots
        if not self._shares_snapshots or not self._session.identity.checkpoints or job.step == self._equal_step:
            return job
        is_stopping = self._session.lease.page.get(Word.STOP_REQUEST)
        if not (is_stopping or snapshots.schedule.auto or snapshots.saver.may_want(job.step, snapshots.durability)):
            return job
        stamp, _ = blob.encode({"checksums": {"sums": dict(self._checksums(job.all_entries)), "must_agree": True}})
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
