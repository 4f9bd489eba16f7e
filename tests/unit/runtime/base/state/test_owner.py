"""Any StateOwner can be snapshotted and restored, also under a different plan."""

import threading
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import nn

from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import Word
from holdfast.proto.messages.rank import Form, Participant, Source
from holdfast.runtime.base.device.backend import CpuDevice, _address
from holdfast.runtime.base.rank.config import Identity
from holdfast.runtime.base.recovery.memory import Memory
from holdfast.runtime.base.snapshot.writer import Snapshots
from holdfast.runtime.base.state.owner import Entry, StateOwner
from holdfast.runtime.trainer.retention import BarrierRetention

from support.protected import JOB, TOKEN, Host
from support.scripts.lossy import DIM, WORDS, Block, Pairs
from support.threaded_job import FakeSession, ThreadedJob, assert_equal
from support.waiting import wait_for

pytestmark = pytest.mark.job

# ---- a script without a Trainer --------------------------------------------------------------------------


class Plain(StateOwner):
    """A module and its optimizer, the same on two ranks."""

    step = 0
    plan_digest = b"plan".ljust(32)

    def __init__(self) -> None:
        self.module = nn.Linear(5, 3)
        self.optimizer = torch.optim.AdamW(self.module.parameters(), lr=0.1)
        self.seen: list[int] = []

    def train(self) -> None:
        self.step += 1
        self.seen.append(self.step)
        self.module(torch.full((2, 5), self.step / 7)).square().sum().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def peers(self) -> tuple[int, ...]:
        return 0, 1

    def entries(self) -> list[Entry]:
        found = []
        for name, parameter in self.module.named_parameters():
            found.append(Entry(name, "weight", parameter.detach()))
            found += [Entry(name, key, value) for key, value in self.optimizer.state[parameter].items()]
        return found

    def metadata(self) -> dict[str, Any]:
        return {"seen": list(self.seen)}

    def load(self, step: int, tensors: Mapping[tuple[str, str], torch.Tensor], metadata: Any) -> None:
        for name, parameter in self.module.named_parameters():
            parameter.data.copy_(tensors[name, "weight"])
            kept = {state: value.clone() for (of, state), value in tensors.items() if of == name}
            self.optimizer.state[parameter] = {state: value for state, value in kept.items() if state != "weight"}
        self.step, self.seen = step, metadata["seen"]

    def forget(self) -> None:
        self.step = NO_STEP


def retention_of(snapshots: Snapshots) -> BarrierRetention:
    return BarrierRetention(snapshots, snapshots._session, torch.device("cpu"))


def test_a_module_with_an_optimizer_is_restored_from_the_shares_of_two_processes(host: Host) -> None:
    identity = Identity(0, 0, 2, 0, JOB, TOKEN, "", host.manager_socket, "", snapshots=True)

    def begun(rank: int, incarnation: int) -> tuple[Plain, Snapshots, Memory]:
        torch.manual_seed(incarnation)
        owner, session = Plain(), FakeSession(replace(identity, rank=rank, incarnation=incarnation))
        snapshots = Snapshots(owner, session, CpuDevice(), every=1)  # type: ignore[arg-type]
        snapshots.arenas.reserve()
        return owner, snapshots, Memory(owner, snapshots, session)  # type: ignore[arg-type]

    ranks = [begun(rank, 0) for rank in (0, 1)]
    for _ in range(5):
        holdings = [snapshots.holdings() for _, snapshots, _ in ranks]
        for owner, snapshots, _ in ranks:
            owner.train()
            retention_of(snapshots).record(holdings)
            retention_of(snapshots).begin(owner.step)
            snapshots.wait_before_update()
    survivor = ranks[1][0]
    replacement, snapshots, memory = begun(0, 1)
    assert snapshots.arenas.held() == {0: {0: {4, 5}, 1: {4, 5}}}
    sources = memory.restore(Form(2, (Participant(0, 1, 0, Source("snapshot")),), 5))
    assert [(source.kind, source.pieces) for source in sources] == [("snapshot", 8)]
    for owner in (replacement, survivor):
        owner.train()
    assert (replacement.step, replacement.seen) == (6, [1, 2, 3, 4, 5, 6])
    for ours, theirs in zip(replacement.entries(), survivor.entries(), strict=True):
        assert torch.equal(ours.tensor, theirs.tensor), ours.name


def test_a_buffer_that_the_next_forward_changes_before_the_copy_is_snapshotted_unchanged(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    session: Any = FakeSession(Identity(0, 0, 1, 0, JOB, TOKEN, "", host.manager_socket, "", snapshots=True))
    owner, mean, loaded, held_back = Plain(), torch.ones(3), [], []
    monkeypatch.setattr(owner, "peers", lambda: (0,))
    monkeypatch.setattr(owner, "entries", lambda: [Entry("mean", "buffer", mean, early=True)])
    monkeypatch.setattr(owner, "load", lambda step, tensors, _: loaded.extend(tensors["mean", "buffer"].tolist()))
    snapshots = Snapshots(owner, session, CpuDevice(), every=1)
    snapshots.arenas.reserve()
    monkeypatch.setattr(snapshots, "_start", lambda *job: held_back.append(job))
    retention_of(snapshots).record([snapshots.holdings()])
    retention_of(snapshots).begin(1)
    mean.add_(1)
    Snapshots._start(snapshots, *held_back.pop())
    snapshots.wait_before_update()
    Memory(owner, snapshots, session).restore(Form(2, (Participant(0, 0, 0, Source("snapshot")),), 1))
    assert loaded == [1, 1, 1]


class Locking(CpuDevice):
    """Tracks page-locked memory, as a GPU driver does."""

    def __init__(self) -> None:
        super().__init__()
        self.locked: dict[int, int] = {}

    def lock(self, memory: memoryview) -> None:
        assert self.locked.setdefault(_address(memory), memory.nbytes) == memory.nbytes

    def unlock(self, memory: memoryview) -> None:
        del self.locked[_address(memory)]


def test_arenas_are_page_locked_once_training_begins_and_no_more_when_they_are_unmapped(
    host: Host, monkeypatch
) -> None:
    monkeypatch.setattr("holdfast.runtime.base.device.backend.LOCK_BYTES", 1 << 62)
    session: Any = FakeSession(Identity(0, 0, 1, 0, JOB, TOKEN, "", host.manager_socket, "", snapshots=True))
    owner, device = Plain(), Locking()
    owner.peers = lambda: (0,)  # type: ignore[method-assign]
    snapshots = Snapshots(owner, session, device, every=1)
    snapshots.arenas.reserve()
    assert not device.locked  # a recovery does not wait for it
    for step in range(4):
        if step == 2:  # more than was reserved
            wait_for(lambda: len(device.locked) == 2, 60, "the page locks")
            reserved = sum(device.locked.values())
            owner.module = nn.Linear(5, 9999)
            owner.optimizer = torch.optim.AdamW(owner.module.parameters())
        owner.train()
        retention_of(snapshots).begin(owner.step)
        snapshots.wait_before_update()
    wait_for(lambda: [size > reserved for size in device.locked.copy().values()] == [True] * 2, 60, "the new locks")
    assert snapshots.skipped == 0
    snapshots.leave()
    assert not device.locked


# ---- another plan ---------------------------------------------------------------------------------------

STAGES_4 = {"stages": 4}
REPLICAS_2 = {"stages": 2, "replicas": 2}


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (STAGES_4, {"stages": 3}),
        (STAGES_4, REPLICAS_2),
        (STAGES_4, {**REPLICAS_2, "zero": 1}),
        ({**REPLICAS_2, "zero": 1}, {"stages": 3}),
    ],
    ids=["PP=4 to PP=3", "PP=4 to PP=2 x DP=2", "PP=4 to ZeRO-1", "ZeRO-1 to PP=3"],
)
def test_snapshots_from_one_plan_restore_bit_identically_under_another(
    host: Host, before: dict[str, int], after: dict[str, int]
) -> None:
    common: dict[str, Any] = {
        "layers": [lambda: nn.Embedding(WORDS, DIM), *[Block] * 4, lambda: nn.Linear(DIM, DIM)],
        "loss": nn.functional.mse_loss,
        "optimizer": lambda parameters: torch.optim.AdamW(parameters, lr=0.01),
        "scheduler": lambda optimizer: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9),
        "data": Pairs(words=True),
        "microbatch_size": 2,
        "microbatches": 4,
    }

    def ranks(layout: dict[str, int], **more: Any) -> ThreadedJob:
        return ThreadedJob(layout["stages"] * layout.get("replicas", 1), "exact", **common, **layout, **more)

    whole, first = ranks({"stages": 1}), ranks(before, manager_socket=host.manager_socket)
    whole.train(9)
    first.train(4)
    second = ranks(after, manager_socket=host.manager_socket, resume=first.leave())
    assert {source.kind for restored in second.restored.values() for source in restored.sources} == {"snapshot"}
    second.train(7)
    second.dead = {1}  # the snapshots taken since then belong to the new plan
    second.recover()
    assert second.restored[1].sources[0].kind in ("snapshot", "peer")
    second.train(9)
    second.losses |= first.losses
    if "zero" not in after:
        assert_equal(second, whole)
    assert second.losses == whole.losses


class Torn:
    """A stream whose file is briefly unreadable in the middle of a step."""

    def __init__(self, fails: int = 0) -> None:
        self.at, self.fails = 0, fails

    def __iter__(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        while True:
            self.at += 1
            if self.at == self.fails:
                raise OSError("stale file handle")
            yield torch.full((2, DIM), 0.01 * self.at), torch.ones(2, DIM)

    def state_dict(self) -> dict[str, int]:
        return {"at": self.at}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.at = state["at"]


def test_a_reported_step_is_snapshotted_even_if_the_next_steps_data_cannot_be_read(host: Host) -> None:
    def alone(data: Torn, **more: Any) -> ThreadedJob:
        make: Any = {"layers": [lambda: nn.Linear(DIM, DIM)], "loss": nn.functional.mse_loss, "microbatches": 2}
        return ThreadedJob(
            1, "exact", data=data, optimizer=lambda found: torch.optim.AdamW(found), microbatch_size=2, **make, **more
        )

    whole, torn = alone(Torn()), alone(Torn(fails=8), manager_socket=host.manager_socket)
    whole.train(6)
    with pytest.raises(OSError, match="stale file handle"):
        torn.train(6)
    assert torn.leave() == 3
    second = alone(Torn(), manager_socket=host.manager_socket, resume=3)
    second.train(6)
    assert second.losses == {step: loss for step, loss in whole.losses.items() if step > 3}
    assert torch.equal(second.state()["0.weight@weight"], whole.state()["0.weight@weight"])


# ---- a step pending on some ranks -----------------------------------------------------------------------


def test_a_snapshot_copied_after_a_recovery_is_marked_as_owed(host: Host) -> None:
    """A job that is stopped at that moment waits for the copy (launcher/agent/ranks/failure_detector.py)."""
    threaded = ThreadedJob(
        2,
        "exact",
        manager_socket=host.manager_socket,
        layers=[lambda: nn.Linear(DIM, DIM)] * 2,
        loss=nn.functional.mse_loss,
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.1),
        data=Pairs(words=False),
        microbatch_size=2,
        microbatches=2,
    )
    threaded.deaf = {1: 3}
    threaded.train(9)
    worker, go_on = threaded.workers[1], threading.Event()

    class Slow:
        def at(self, point: str, *where: int) -> None:
            assert point != "snapshot" or go_on.wait(60)

    worker.session.injector = Slow()  # type: ignore[assignment]
    threaded.recover()
    page = worker.session.lease.page
    assert (worker.step, page.get(Word.OWED)) == (3, 1)
    go_on.set()
    worker.snapshots.wait_before_update()
    assert page.get(Word.OWED) == 0
