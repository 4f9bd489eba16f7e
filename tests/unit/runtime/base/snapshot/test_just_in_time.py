"""A survivor writes a dead replica's snapshot from its own state and that replica's record, unless there is doubt."""

import atexit
import queue
import threading
from dataclasses import replace

import pytest
import torch
from torch import nn

from holdfast.launcher.agent.ranks.failure_detector import FENCE_S, Standing, awaits_last_snapshot
from holdfast.launcher.coordinator.script.verification import Verifier
from holdfast.proto import linux
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import JUST_IN_TIME_S, Phase
from holdfast.proto.messages.rank import Form, Participant, RetentionDecision, Source
from holdfast.runtime.base.device.backend import CpuDevice
from holdfast.runtime.base.rank.config import Identity
from holdfast.runtime.base.recovery.memory import Memory
from holdfast.runtime.base.snapshot.commit_decision import COPIES, Commit, decide
from holdfast.runtime.base.snapshot.deferred import DEFERRED_BYTES
from holdfast.runtime.base.snapshot.writer import Snapshots
from holdfast.runtime.base.state.owner import Entry, StateOwner

from support.protected import JOB, TOKEN
from support.threaded_job import FakeSession

pytestmark = pytest.mark.job

PERIODIC, LAST = 2, 5


class Replica(StateOwner):
    """Weights that all replicas share, and a buffer and a counter of its own."""

    step = 0
    plan_digest = b"plan".ljust(32)

    def __init__(self, host, rank, ranks, *, buffers):
        self.rank, self.ranks, self.buffers = rank, ranks, buffers
        self.weights = {name: nn.Parameter(torch.zeros(300)) for name in "abc"}
        self.moment = torch.ones(300)
        self.running_mean, self.seen = torch.zeros(4), []
        identity = Identity(rank, rank, ranks, 0, JOB, TOKEN, "", host.manager_socket, "", snapshots=True)
        self.session = FakeSession(identity)
        self.snapshots = Snapshots(self, self.session, CpuDevice(), every="auto")
        self.snapshots.just_in_time._process = f"rank {rank}"
        self.snapshots.arenas.reserve()
        atexit.unregister(self.snapshots._at_exit)  # the manager is gone by then

    def train(self, until, after_update=lambda: None):
        while self.step < until:
            self.snapshots.wait_before_update()
            self.step += 1
            for weight in self.weights.values():
                weight.data += torch.arange(300) * self.step
            self.running_mean += self.rank + 1
            self.seen.append((self.rank, self.step))
            after_update()
            live, keep = (
                self.snapshots.capture(self.step),
                RetentionDecision(decided=self.step - 1, steps=frozenset({PERIODIC})),
            )
            if self.step == PERIODIC:
                self.snapshots.submit(self.snapshots.describe(live), keep)
            self.snapshots.defer(self.step, self.snapshots.take_deferred(self.step), keep, recorded=True)
            self.snapshots.just_in_time._records.store().labels(0)  # The store has then read the record.

    def replicas(self):
        return tuple(range(self.ranks))

    def peers(self):
        return (self.rank,) if self.buffers else self.replicas()

    def entries(self):
        own = [Entry("norm.running_mean", "buffer", self.running_mean, early=True)] * self.buffers
        own.append(Entry("a", "exp_avg", self.moment))
        return [*(Entry(name, "weight", weight.detach()) for name, weight in self.weights.items()), *own]

    def metadata(self):
        return {"user": {"seen": list(self.seen), "generator": torch.full((3,), self.rank)}}

    def load(self, step, tensors, metadata):
        self.loaded = {key: tensor.clone() for key, tensor in tensors.items()}, metadata

    def forget(self):
        self.step = NO_STEP


@pytest.fixture
def dead(monkeypatch):
    ranks = set()
    monkeypatch.setattr(linux, "is_dead", lambda process: int(process.split()[1]) in ranks)
    return ranks


def held(replica):
    return {slot: sorted(steps) for slot, steps in replica.snapshots.arenas.held()[0].items()}


def trained(host, ranks=2, *, buffers=True, until=LAST):
    replicas = [Replica(host, rank, ranks, buffers=buffers) for rank in range(ranks)]
    for replica in replicas:
        replica.train(until)
    return replicas


@pytest.mark.parametrize("buffers", [True, False], ids=["complete snapshots", "shares"])
def test_the_dead_ranks_snapshot_has_its_own_part_and_the_survivors_weights(host, dead, buffers):
    lost, first, second = trained(host, 3, buffers=buffers)
    expected = {(entry.name, entry.state): entry.tensor.clone() for entry in lost.entries()}
    dead.add(0)
    for survivor in (second, first):
        survivor.running_mean += 100  # the interrupted forward pass
        survivor.snapshots.save_just_in_time(wait=True)
        assert (LAST in held(survivor)[0]) == (survivor is first), "only one survivor writes to another's buffer"
    replacement = Replica(host, 0, 3, buffers=buffers)
    formed = Form(2, (Participant(0, 1, 0, Source("snapshot")),), LAST)
    Memory(replacement, replacement.snapshots, replacement.session).restore(formed)
    tensors, metadata = replacement.loaded
    assert tensors.keys() == expected.keys()
    assert all(torch.equal(tensors[key], expected[key]) for key in expected)
    assert metadata["user"]["seen"] == lost.seen
    assert metadata["user"]["generator"].tolist() == [0, 0, 0]
    assert held(first) == {rank: [PERIODIC, LAST] for rank in range(3)}


def test_a_rank_that_died_one_commit_ahead_still_has_the_record_of_the_survivors_step(host, dead):
    survivor, lost = trained(host)
    lost.train(LAST + 1)
    dead.add(1)
    survivor.snapshots.save_just_in_time(wait=True)
    assert held(survivor)[1] == [PERIODIC, LAST]


def test_an_audited_job_never_lets_a_survivor_stand_in_for_a_lost_replica(host, dead):
    survivor, _ = trained(host)
    survivor.session.identity = replace(survivor.session.identity, audit_every=100)
    dead.add(1)
    survivor.snapshots.save_just_in_time(wait=True)
    assert held(survivor) == {0: [PERIODIC, LAST], 1: [PERIODIC]}


DOUBTS = [
    "alive",
    "did not commit",
    "other weights",
    "other moments",
    "NaN",
    "other generation",
    "update has begun",
    "check refuses",
]


@pytest.mark.parametrize("doubt", DOUBTS)
def test_in_doubt_only_the_periodic_snapshot_remains(host, dead, doubt, caplog):
    survivor, lost = trained(host, until=LAST - 1)
    dead.update([1] * (doubt != "alive"))
    survivor.train(LAST)
    if doubt == "other generation":
        lost.session.lease.joined(7, LAST - 1)
    damage = {
        "other moments": lambda: lost.moment.add_(1),
        "other weights": lambda: lost.weights["b"].data.add_(1),
        "NaN": lambda: lost.running_mean.fill_(torch.nan),
    }
    lost.train(LAST - (doubt == "did not commit"), damage.get(doubt, lambda: None))
    if doubt == "update has begun":
        survivor.snapshots.wait_before_update()
    survivor.snapshots.admits = lambda job: doubt != "check refuses"
    survivor.snapshots.just_in_time.status.protected(covers_hosts=False)
    survivor.snapshots.save_just_in_time(wait=True)
    assert held(survivor)[1] == [PERIODIC]
    assert PERIODIC in held(survivor)[0]
    assert ("cannot be saved" in caplog.text) == (doubt in damage), "the moment of a failure needs no warning"


def test_a_rescue_without_a_free_buffer_says_so(host, dead, caplog):
    survivor, _ = trained(host)
    just_in_time = survivor.snapshots.just_in_time
    just_in_time.status.protected(covers_hosts=False)
    assert just_in_time.begin_save()
    just_in_time.save(lambda state: False, awaits_update=True)
    assert "cannot be saved just in time: it has no free buffer" in caplog.text


def test_weights_that_were_swapped_through_data_are_not_saved_and_a_stop_waits_for_the_next_step(host):
    (rank,) = trained(host, 1)
    rank.session.lease.renew(Phase.SCRIPT)
    rank.weights["c"].data.mul_(0.5)
    rank.session.lease.on_stop_request()
    rank.snapshots.wait_for_copy()
    assert held(rank) == {0: [PERIODIC]}
    assert Standing.of(rank.session.lease.page).owes
    assert decide(Commit(keeps_last_step=True, is_stopping=rank.snapshots.poll_stop())) in COPIES


def test_a_large_own_part_is_neither_held_nor_recorded(host, dead):
    survivor, lost = trained(host, until=LAST - 1)
    for replica in (survivor, lost):
        replica.running_mean = torch.zeros(DEFERRED_BYTES // 4)
        replica.train(LAST)
        assert not replica.snapshots.defers_steps
    dead.add(1)
    survivor.snapshots.save_just_in_time(wait=True)
    assert held(survivor) == {0: [PERIODIC], 1: [PERIODIC]}


def test_no_update_begins_and_no_restart_happens_during_a_rescue(host, dead):
    survivor, _ = trained(host)
    dead.add(1)
    page, checking, proceed = survivor.session.lease.page, threading.Event(), threading.Event()
    assert awaits_last_snapshot(page, 0.0)
    assert not awaits_last_snapshot(page, FENCE_S), "the rank has not heard of any failure"
    survivor.snapshots.admits = lambda job: checking.set() or proceed.wait(60)
    survivor.snapshots.save_just_in_time(wait=False)
    assert checking.wait(60)
    assert awaits_last_snapshot(page, FENCE_S)
    assert not awaits_last_snapshot(page, JUST_IN_TIME_S)
    threading.Timer(0.05, proceed.set).start()
    survivor.train(LAST + 1)
    assert held(survivor) == {0: [PERIODIC, LAST], 1: [PERIODIC, LAST]}
    assert not awaits_last_snapshot(page, 0.0)


def test_a_stop_waits_for_the_snapshot_of_the_held_step(host):
    (rank,) = trained(host, 1)
    lease = rank.session.lease
    lease.renew(Phase.SCRIPT)
    assert Standing.of(lease.page).owes
    lease.on_stop_request()
    rank.snapshots.wait_for_copy()
    assert not Standing.of(lease.page).owes
    assert held(rank) == {0: [PERIODIC, LAST]}


def test_the_coordinator_hears_of_replicas_only_when_their_records_differ(host):
    first, second = trained(host, buffers=False, until=1)
    reports = queue.SimpleQueue()
    second.session.send = reports.put
    second.session.generation = 0
    assert not second.snapshots.just_in_time.watches_replicas(), "no record of a replica has been seen yet"
    for step in range(2, LAST + 1):
        first.train(step)
        second.moment += step == LAST
        second.train(step)
        second.snapshots.just_in_time.watches_replicas()
    report = reports.get(timeout=60)
    assert report.step == LAST
    assert second.snapshots.just_in_time.watches_replicas()
    second.snapshots.just_in_time.reset()
    verifier = Verifier()
    verifier.record(1, report)
    assert verifier.replicas_differ
    assert list(verifier.mixed) == [LAST]
