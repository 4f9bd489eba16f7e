"""What a rank retains does not grow with the interval between snapshots, and repeating many steps is still exact."""

import copy
import gc
import weakref

import pytest
import torch
from torch import nn

from holdfast.ckpt.memory import metadata as blob
from holdfast.proto.ids import NO_STEP
from holdfast.runtime.base.data import stream
from holdfast.runtime.base.snapshot.replica_shards import LiveState
from holdfast.runtime.trainer.config import TrainerConfig
from holdfast.runtime.trainer.loop_memory import RECENT_STEPS, SNAPSHOTS_MAX, LoopMemory
from holdfast.runtime.trainer.prefetch import Prefetcher
from holdfast.runtime.trainer.rollback import Undo

from support.counting import counted
from support.threaded_job import ThreadedJob

KIB = 1024
LIVE = weakref.WeakSet()


class Tracked:
    """A value whose live copies are counted."""

    def __init__(self):
        LIVE.add(self)

    def __deepcopy__(self, memo):
        return Tracked()


def live_copies():
    gc.collect(0)
    return len(LIVE)


class Box:
    def __init__(self, value):
        self.value = value

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


class Numbers(Box):
    """An endless stream, each of whose items changes `seen`."""

    def __init__(self, seen):
        super().__init__(0)
        self.seen = seen

    def __iter__(self):
        while True:
            self.value += 1
            self.seen.value = self.seen.value * 0.5 + self.value
            yield torch.full((2, 2), self.value / 100), torch.zeros(2, 2)


@pytest.mark.parametrize(("every", "is_protected"), [(1, True), (50, True), (1000, True), (1, False)])
def test_only_a_few_copies_of_the_loops_memory_are_retained(every, is_protected):
    memory = LoopMemory(0)
    memory.values()["average"] = Tracked()
    before = live_copies()
    for step in range(1, 120):
        memory.capture(step)
        snapshotted = (step - 1) // every * every
        memory.forget(snapshotted if is_protected else NO_STEP, snapshotted)
        assert live_copies() - before <= RECENT_STEPS + SNAPSHOTS_MAX * (not is_protected)


def test_all_ranks_know_the_repeated_steps_whose_memory_one_of_them_lacks():
    survivor, replacement = LoopMemory(0), LoopMemory(1)
    for step in range(1, 26):
        survivor.values()["step"] = step
        survivor.capture(step)
        survivor.forget(10, step // 10 * 10)
    for memory in (survivor, replacement):
        memory.values()
        memory.load(10, {"loop": {"memory": {"step": 10}}})
    for memory in (survivor, replacement):
        memory.agree([survivor.report(), replacement.report()])
        assert [step for step in range(10, 28) if not memory.is_lost(step)] == [10, 20, 24, 25, 26, 27]
    assert [survivor.metadata(step)["loop"]["memory"]["step"] for step in (10, 20, 24, 25)] == [10, 20, 24, 25]


@pytest.mark.parametrize("large", ["batch", "position", "object that reading changes", "other object"])
def test_the_data_that_is_cached_between_snapshots_has_a_bounded_size(large, monkeypatch):
    monkeypatch.setattr(stream, "KEPT_BYTES_MAX" if large == "batch" else "STATE_BYTES_MAX", 1024 * KIB)

    def payload(place):
        return [Tracked(), torch.rand(16 * KIB)] if place == large else []

    class Stream(Box):
        def __iter__(self):
            while True:
                self.value = payload("position")
                state["read"].value = payload("object that reading changes")
                yield payload("batch"), 0

    state = {"read": Box([]), "other": Box([])}
    given = {"loss": print, "optimizer": print, "microbatch_size": 1, "microbatches": 1}
    prefetcher = Prefetcher(TrainerConfig(layers=[], data=Stream([]), state=state, **given), None, 0)
    before = live_copies()
    for step in range(1, 100):
        state["other"].value = [torch.rand(16 * KIB)] if large == "other object" else []
        prefetcher.begin(step, None)
    assert live_copies() - before <= 1024 // 64 + 2
    assert bool(prefetcher.source.position.known(1)) == (large == "other object")


class Job(ThreadedJob):
    """Each rank's stream changes that rank's object."""

    def _worker(self, rank, incarnation):
        worker = super()._worker(rank, incarnation)
        worker.engine.config.data.seen = worker.engine.config.state["seen"]
        return worker


@pytest.mark.parametrize("kept_bytes", [0, stream.KEPT_BYTES_MAX], ids=["read again", "cached"])
def test_an_object_that_reading_changes_is_exact_after_many_repeated_steps(kept_bytes, monkeypatch):
    monkeypatch.setattr(stream, "KEPT_BYTES_MAX", kept_bytes)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    job = Job(
        2,
        "exact",
        keep_every=16,
        layers=[*model],
        loss=nn.functional.mse_loss,
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.1),
        data=Numbers(None),
        state={"seen": Box(0.0)},
        microbatch_size=2,
        microbatches=1,
    )
    for worker in job.workers:
        worker.engine.prefetcher.forget = lambda step: None  # as if the last snapshot were long ago
    job.train(31, ["rank=1,step=30,at=backward"])
    assert job.recover().step == 16

    plain, seen = copy.deepcopy(model), Box(0.0)
    optimizer, expected = torch.optim.SGD(plain.parameters(), lr=0.1), {}
    for step, (inputs, target) in zip(range(1, 32), Numbers(seen), strict=False):
        optimizer.zero_grad()
        nn.functional.mse_loss(plain(inputs), target).backward()
        optimizer.step()
        expected[step] = {"seen": {"value": seen.value}}
    for step in range(17, 32):
        job.train(step)
        assert [engine.metadata()["user"] for engine in job.engines] == [expected[step]] * 2
    assert all(torch.equal(weight, plain.get_parameter(name)) for name, weight in job.weights().items())
    assert [engine.lossy.since for engine in job.engines] == [0, 0]


def deep_job(linears):
    layers = [nn.Sequential(*(nn.Linear(2, 2) for _ in range(linears)))]
    data = [(torch.ones(2), torch.zeros(2))] * 4
    job = ThreadedJob(
        1,
        "exact",
        layers=layers,
        loss=nn.functional.mse_loss,
        data=data,
        optimizer=torch.optim.AdamW,
        microbatch_size=1,
        microbatches=1,
    )
    job.train(1)
    return job


def between_steps(job):
    (worker,) = job.workers
    deferred = worker.engine.defer(worker.snapshots.deferrer, worker.step, False)
    Undo(worker.engine.state, torch.device("cpu"))
    worker.engine.adjustments.record_for(worker.step + 1)
    return deferred


def test_a_step_without_a_snapshot_runs_no_code_for_each_tensor():
    lines = []
    for job in (deep_job(32), deep_job(320)):
        for step in (2, 3, 4):
            job.train(step)
            count, _ = counted(between_steps, job)
        lines.append(count)
    assert lines[1] < 1.1 * lines[0]


CHANGES = {
    "nothing": lambda linear, kept: None,
    "memory": lambda linear, kept: setattr(linear.weight, "data", linear.weight.data + 1),
    "buffer": lambda linear, kept: linear.register_buffer("seen", torch.ones(1)),
    "module": lambda linear, kept: linear.add_module("norm", nn.BatchNorm1d(1, affine=False)),
    "moment": lambda linear, kept: kept.update(exp_avg=kept["exp_avg"] + 1),
    "scalar": lambda linear, kept: kept.update(restarts=3),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_deferred_step_is_what_a_snapshot_would_hold_after_any_replacement(change):
    job = deep_job(2)
    (engine,) = job.engines
    between_steps(job)
    linear = engine.state.modules[0][1]
    CHANGES[change](linear, engine.state.optimizer.state[linear.weight])
    late, complete = between_steps(job).live(), LiveState.of(engine, 1)
    assert late.metadata == blob.merged([complete.metadata])
    assert late.peers == complete.peers
    for found, expected in zip(late.entries + late.extra, complete.entries + complete.extra, strict=True):
        assert (found.name, found.state) == (expected.name, expected.state)
        assert found.tensor.equal(expected.tensor)
