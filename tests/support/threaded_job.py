"""All ranks of a job as workers in one process, one thread each, with deaths at scripted points. No agent.

    job = ThreadedJob(4, "neighbours", layers=...)   workers on a FakeNetwork, which breaks when one of them dies
    job.train(9, ["rank=2,step=5,at=forward"])       until all are there, or all others have stopped
    job.recover()                                    the real decisions of the coordinator, and the real restore

What is faked: processes, sockets, who tells whom that somebody died, and snapshots (copies in a dict, every so
often, unless there is a manager).
"""

import contextlib
import copy
import functools
import mmap
import os
import threading
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any
from unittest import mock

import numpy as np
import psutil
import torch

from holdfast.launcher.coordinator.state.exactness import Exactness
from holdfast.launcher.coordinator.state.fanout import rank_messages
from holdfast.proto.errors import JobFailed, PeerLost
from holdfast.proto.faults import CORRUPTIONS, FaultKind, parse_faults
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import PAGE_BYTES, LeasePage
from holdfast.proto.messages.rank import Fetched, Form, Join, Participant, RankOrder, Restored, Source
from holdfast.proto.net.codec import body_of
from holdfast.proto.recovery.fallback import Mode, decide, stages
from holdfast.proto.recovery.resume_step import Impossible, Resume, with_known_peers
from holdfast.runtime.base.rank.config import Identity
from holdfast.runtime.base.rank.heartbeat import Lease
from holdfast.runtime.base.rank.session import Session
from holdfast.runtime.trainer.comm.data_plane import SocketPlane
from holdfast.runtime.trainer.comm.mailbox import complete
from holdfast.runtime.trainer.config import TrainerConfig
from holdfast.runtime.trainer.engine import Engine
from holdfast.runtime.trainer.parallel import coupling, zero1_check
from holdfast.runtime.trainer.parallel.optimizer_trial import Sample
from holdfast.runtime.trainer.worker import Worker

from support.protected import JOB, TOKEN

WAIT_S = 240.0


class Killed(BaseException):
    """Stands for SIGKILL: nothing of ours may catch it."""


class FakeNetwork:
    """Messages between the ranks of one generation."""

    def __init__(self, ranks: int | Sequence[int]) -> None:
        """`ranks`: which, or how many."""
        self.ranks = tuple(range(ranks)) if isinstance(ranks, int) else tuple(ranks)
        lock = threading.RLock()
        self.changed = threading.Condition(lock)
        self.arrived: dict[tuple[int, int, int], threading.Condition] = defaultdict(lambda: threading.Condition(lock))
        """By box, so that a message wakes only its receiver."""
        self.boxes: dict[tuple[int, int, int], deque[torch.Tensor]] = defaultdict(deque)
        self.gathers: dict[int, dict[int, torch.Tensor]] = defaultdict(dict)
        self.broken = False

    def wait_for(self, condition: threading.Condition, ready: Callable[[], bool]) -> None:
        """With the lock held."""
        if not condition.wait_for(lambda: self.broken or ready(), WAIT_S) or not ready():
            raise PeerLost("the post broke")

    def shut(self) -> None:
        """Wake every waiting rank, because one has died."""
        with self.changed:
            self.broken = True
            for condition in (self.changed, *self.arrived.values()):
                condition.notify_all()


class FakeGroup:
    """One rank's end, in the place of a Group."""

    def __init__(self, post: FakeNetwork, rank: int, generation: int = 1) -> None:
        self._post, self.rank, self.ranks, self.generation = post, rank, post.ranks, generation
        self._gathered = 0
        self._posted: dict[tuple[int, int], deque[list[torch.Tensor]]] = defaultdict(deque)
        self.sent = 0
        self.sent_to: Counter[tuple[int, int]] = Counter()
        """Bytes by receiver and tag."""
        self.tensors = SocketPlane(self)

    def isend(self, tensor: torch.Tensor, dst: int, tag: int) -> Callable[[], None]:
        self.sent += tensor.numel() * tensor.element_size()
        self.sent_to[dst, tag] += tensor.nbytes
        with self._post.changed:
            self._post.boxes[self.rank, dst, tag].append(tensor.detach().clone())
            self._post.arrived[self.rank, dst, tag].notify_all()
        return lambda: None

    def irecv(self, tensor: torch.Tensor, src: int, tag: int) -> Callable[[], None]:
        """Messages match receives in the order in which those were posted, whichever is awaited first."""
        slot: list[torch.Tensor] = []
        posted = self._posted[src, tag]
        posted.append(slot)

        def receive() -> None:
            with self._post.changed:  # a box that is made by two at once would lose what is in the first
                box = self._post.boxes[src, self.rank, tag]
                while not slot:
                    self._post.wait_for(self._post.arrived[src, self.rank, tag], lambda: bool(box))
                    posted.popleft().append(box.popleft())
            sent = slot.pop()
            assert (sent.shape, sent.dtype) == (tensor.shape, tensor.dtype)
            with torch.no_grad():
                tensor.copy_(sent)

        return receive

    def wait(self, work: Callable[[], None], *, forever: bool = False) -> None:
        complete(work, lambda message: message())

    def allgather(self, vector: torch.Tensor) -> list[torch.Tensor]:
        self.sent += vector.numel() * vector.element_size()
        self._gathered += 1
        with self._post.changed:
            rows = self._post.gathers[self._gathered]
            rows[self.rank] = vector.detach().clone()
            if len(rows) == len(self.ranks):
                self._post.changed.notify_all()
            self._post.wait_for(self._post.changed, lambda: len(rows) == len(self.ranks))
        return [rows[rank] for rank in self.ranks]

    def reduce(self, vector: torch.Tensor, add: Callable[[torch.Tensor, torch.Tensor], torch.Tensor]) -> torch.Tensor:
        return functools.reduce(add, self.allgather(vector))

    def allgather_bytes(self, data: bytes) -> dict[int, bytes]:
        sizes = [int(n) for n in self.allgather(torch.tensor([len(data)]))]
        padded = torch.zeros(max(sizes), dtype=torch.uint8)
        padded[: len(data)] = torch.from_numpy(np.frombuffer(bytearray(data), np.uint8))
        rows = zip(self.ranks, self.allgather(padded), sizes, strict=True)
        return {rank: row[:size].numpy().tobytes() for rank, row, size in rows}


class Faults:
    """In the place of an Injector."""

    def __init__(self, rank: int) -> None:
        self.rank, self.faults = rank, []  # type: ignore[var-annotated]

    @property
    def may_corrupt(self) -> bool:
        return any(fault.kind in CORRUPTIONS for fault in self.faults)

    def at(self, point: str, step: int = -1, microbatch: int = -1) -> None:
        if self._take(point, step, microbatch, lambda fault: fault.kind not in CORRUPTIONS) is not None:
            raise Killed

    def corruption(self, point: str, step: int, microbatch: int = -1, layer: int = -1) -> FaultKind | None:
        return self._take(point, step, microbatch, lambda f: f.kind in CORRUPTIONS and f.layer in (-1, layer))

    def _take(self, point: str, step: int, microbatch: int, fits: Callable[[Any], bool]) -> Any:
        for fault in [f for f in self.faults if f.rank == self.rank and f.at == point and fits(f)]:
            if fault.step in (-1, step) and fault.microbatch in (-1, microbatch):
                self.faults.remove(fault)
                return fault.kind
        return None


class FakeSession:
    """In the place of a Session without an agent."""

    transport_note = ""
    reason = ""

    def __init__(self, identity: Identity) -> None:
        self.identity, self.generation, self.solo, self.managed, self.trainer = identity, 1, False, False, 1
        self.injector = Faults(identity.rank)
        self.lease = Lease(LeasePage(memoryview(mmap.mmap(-1, PAGE_BYTES))))
        self.hosts = {}
        self.redos: list[Any] = []
        self.redone = self.redos.append
        self.sent: list[Any] = []
        self.send = self.sent.append

    def on_fence(self, call: object) -> None: ...

    def use_device(self, device: object) -> None: ...

    def check(self) -> None: ...

    def stop_at(self, redone: Any) -> None:
        self.redos.append(redone)
        raise JobFailed(redone.line())

    def fail(self, reason: str) -> None:
        raise JobFailed(reason)

    mark_unprotected = Session.mark_unprotected
    unprotected = Session.unprotected
    lost_values = Session.lost_values
    allows = Session.allows
    require = Session.require
    lacks = Session.lacks
    _member = None

    def inexact(self, step: int, note: str) -> None: ...

    def changed_settings(self, step: int, changes: Sequence[str]) -> None: ...

    def committed(self, *news: object, **more: object) -> None: ...


def once_for_each_kind(trial: Callable[..., Any]) -> Callable[..., Any]:
    """Cache an optimizer's trial for the ranks of one job, which all build their optimizers alike."""
    results: dict[str, Any] = {}

    def cached(sample: Sample, **options: bool) -> Any:
        group = {name: value for name, value in sample.group.items() if name not in ("params", "param_names")}
        kind = (sample.traits, sample.dtype, sample.parameter.dim())
        key = repr((type(sample.optimizer), sample.settings(), group, kind, options))
        if key not in results:
            results[key] = trial(sample, **options)
        return results[key]

    return cached


class ThreadedJob:
    """See the module's docstring."""

    def __init__(
        self,
        ranks: int,
        mode: Mode,
        *,
        keep_every: int = 0,
        manager_socket: str = "",
        resume: int = 0,
        checkpoint: object = "",
        elastic: bool = False,
        hosts: Sequence[int] = (),
        audit_every: int = 0,
        **arguments: Any,
    ) -> None:
        """`smp`: socket of a snapshot manager (else `keep_every` says what is kept), which holds the state after
        `resume` unless `checkpoint` does."""
        self.arguments, self.mode, self.generation = arguments, mode, 0
        self.reasons: list[str] = []
        self.keep_every = keep_every
        self.hosts = dict(enumerate(hosts))
        self.kept: dict[int, dict[int, Any]] = {rank: {} for rank in range(ranks)}
        """Rank -> step -> its state then."""
        self.identity = Identity(
            0, 0, ranks, 0, JOB, TOKEN, "", manager_socket, "", snapshots=bool(manager_socket), recovery=mode
        )
        self.identity = replace(self.identity, resume=f"{resume}:{checkpoint}" if checkpoint else "", elastic=elastic)
        self.identity = replace(self.identity, audit_every=audit_every)
        self._judge = once_for_each_kind(zero1_check._judge)
        self._dependence = once_for_each_kind(coupling._dependence)
        self.workers = [self._worker(rank, 0) for rank in range(ranks)]
        self.dead: set[int] = set()
        self.present = tuple(range(ranks))
        self.deaf: dict[int, int] = {}
        """Rank -> step whose barrier it does not hear the end of."""
        self.losses: dict[int, float] = {}
        self.exactness = Exactness()
        self.restored: dict[int, Restored] = {}
        source = Source("disk" if checkpoint else "snapshot" if resume else "live")
        members = tuple(Participant(rank, 0, 0, source) for rank in range(ranks))
        self.enter(Form(1, members, resume, fresh=not resume and not checkpoint))

    @property
    def engines(self) -> list[Engine]:
        """Of the ranks that are there."""
        return [self.workers[rank].engine for rank in self.present]

    def allow_inexact(self, loss: str) -> None:
        self.identity = replace(self.identity, allow_inexact=loss)
        for worker in self.workers:
            worker.session.identity = replace(worker.session.identity, allow_inexact=loss)

    def _worker(self, rank: int, incarnation: int) -> Worker:
        identity = replace(self.identity, rank=rank, incarnation=incarnation, host=self.hosts.get(rank, 0))
        own = {
            name: copy.deepcopy(self.arguments[name])
            for name in ("layers", "model", "data", "validation", "state", "loss")
            if name in self.arguments
        }
        with (
            mock.patch.object(zero1_check, "_judge", self._judge),
            mock.patch.object(coupling, "_dependence", self._dependence),
        ):
            worker = Worker(TrainerConfig(**{**self.arguments, **own}), FakeSession(identity))  # type: ignore[arg-type]
        engine, gather, restore = worker.engine, worker.runner._gather, worker.memory.restore

        def heard(*told: Any) -> Any:
            gathered = gather(*told)
            if self.deaf.get(rank) == engine.step + 1:
                del self.deaf[rank]
                self.post.shut()
                raise PeerLost("cut off")
            return gathered

        def from_memory(formed: Form, over: Any = lambda own: own) -> list[Fetched]:
            source = formed.sources[rank]
            if source.kind not in ("stale", "snapshot") or identity.manager_socket:
                return restore(formed)
            tensors, metadata = self.kept[rank][source.step if source.kind == "stale" else formed.resume_step]
            engine.load(formed.resume_step, tensors, over(metadata))
            return [Fetched(source.kind, 0, len(tensors))]

        worker.runner._gather = heard  # type: ignore[method-assign]
        worker.memory.restore = from_memory  # type: ignore[method-assign]
        return worker

    def _keep(self, engine: Engine) -> None:
        if self.keep_every and engine.step % self.keep_every == 0:
            tensors = {(entry.name, entry.state): entry.tensor.clone() for entry in engine.entries()}
            self.kept[engine.rank][engine.step] = tensors, copy.deepcopy(engine.metadata())

    def enter(self, formed: Form) -> None:
        """A new generation of its ranks, each with the state that it is told of."""
        self.generation += 1
        self.present = formed.ranks
        self.post = FakeNetwork(self.present)
        self.groups = {rank: FakeGroup(self.post, rank, self.generation) for rank in self.present}
        # As in a job, a rank's message omits the sources that do not concern it.
        forms = {rank: body_of(RankOrder, order) for rank, order in rank_messages(formed)}

        def enter(rank: int) -> None:
            worker = self.workers[rank]
            worker.snapshots.arenas.held()
            worker.session.injector.at("restore", worker.step)
            self.restored[rank] = worker.enter(forms[rank], self.groups[rank])  # type: ignore[arg-type]

        self._together(enter)

    def _together(self, work: Callable[[int], None]) -> None:
        """Run `work` for every live rank, each in a thread. The death of one ends all."""
        failed: list[BaseException] = []
        core = psutil.Process().cpu_num()

        def run(rank: int) -> None:
            # On several cores, or if a woken thread may preempt, the GIL changes hands at every tensor operation.
            os.sched_setaffinity(0, {core})
            with contextlib.suppress(OSError):
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
            try:
                work(rank)
            except Killed:
                self.dead.add(rank)
                self.post.shut()
            except PeerLost as lost:
                self.reasons.append(str(lost))
                self.post.shut()
            except BaseException as error:  # for the main thread, which raises it
                failed.append(error)
                self.post.shut()

        threads = [threading.Thread(target=run, args=(rank,)) for rank in self.present]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(WAIT_S)
            assert not thread.is_alive(), "a rank hangs"
        if failed:
            raise failed[0]

    def train(self, until: int, faults: Sequence[str] = ()) -> None:
        """Until all are at `until`, or somebody is lost."""

        def steps(rank: int) -> None:
            worker = self.workers[rank]
            engine = worker.engine
            engine.injector.faults = list(parse_faults(";".join(faults)))  # type: ignore[assignment]
            self._keep(engine)
            while engine.step < until:
                engine.injector.at("user", engine.step + 1)
                worker.train_step()
                assert engine.report is not None
                self.losses[engine.step] = engine.report.loss
                self._keep(engine)

        self._together(steps)

    def recover(self, faults: Sequence[str] = ()) -> Resume | Impossible:
        """Replace the dead, decide, restore; with further deaths the dead are left for the next call."""
        for rank in self.dead:
            self.workers[rank] = self._worker(rank, 1)
        self.dead = set()
        reports = [*with_known_peers(dict(enumerate(map(self._report, self.workers)))).values()]
        decision = decide(self.mode, reports)
        if isinstance(decision, Impossible):
            return decision
        carried = {engine.rank: engine.lossy.since for engine in self.engines}
        self.formation = self.exactness.formed(decision, carried, stages(reports))
        for engine in self.engines:
            engine.injector.faults = list(parse_faults(";".join(faults)))  # type: ignore[assignment]
        self.restored = {}
        for worker in self.workers:
            worker.session.reason = "; ".join(self.reasons)
        self.reasons = []
        members = tuple(Participant(rank, 0, 0, source) for rank, source in sorted(decision.sources.items()))
        told = {"inexact": self.formation.description, "inexact_since": self.formation.since}
        told["replicas_differ"] = any(report.of_trainer.replicas_differ for report in reports)
        self.enter(Form(self.generation + 1, members, decision.step, fresh=decision.fresh, **told))
        return decision

    def _report(self, worker: Worker) -> Join:
        join = worker.report()
        live = join.live_step if worker.session.identity.incarnation == 0 or join.live_step else NO_STEP
        held = join.held or {join.rank: frozenset(self.kept[join.rank])}
        return replace(join.with_trainer(layers=worker.engine.kinds()), live_step=live, held=held)

    def leave(self) -> int:
        """The processes end once their last state is kept; the step that it is of."""
        for worker in self.workers:
            worker.snapshots.wait_before_update()
        return self.engines[0].step

    def weights(self) -> dict[str, torch.Tensor]:
        """The weights that the modules compute with, also where the state is only a shard; replicas must be equal."""
        found = {}
        for layer, module in (one for engine in self.engines for one in engine.state.modules.items()):
            for name, weight in module.named_parameters(prefix=str(layer)):
                assert torch.equal(found.setdefault(name, weight.detach().clone()), weight), f"{name} differs"
        return found

    def state(self) -> dict[str, torch.Tensor]:
        """Everything of all ranks by name; replicas must be equal."""
        whole: dict[str, torch.Tensor] = {}
        for engine in self.engines:
            for entry in engine.state.entries():
                name = f"{entry.name}@{entry.state}"
                assert torch.equal(whole.setdefault(name, entry.tensor), entry.tensor), f"replicas differ in {name}"
        return whole


def assert_equal(threaded: ThreadedJob, plain: ThreadedJob) -> None:
    """The same names, bits and losses."""
    found, expected = threaded.state(), plain.state()
    assert found.keys() == expected.keys()
    different = [name for name in found if not torch.equal(found[name], expected[name])]
    assert different == [], f"{len(different)} of {len(found)}"
    assert threaded.losses == plain.losses
