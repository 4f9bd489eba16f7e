"""A non-finite state is never snapshotted, and what is infinite by design is left alone. Threads are the ranks."""

import math
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import nn

from holdfast.proto.errors import JobFailed, SnapshotIncomplete
from holdfast.proto.messages.fingerprint import DIVERGED
from holdfast.proto.messages.rank import Form, Participant, Source
from holdfast.proto.messages.replicas import ReplicaSums, disagree
from holdfast.proto.recovery.resume_step import Resume

from support.protected import Host
from support.threaded_job import ThreadedJob, assert_equal

pytestmark = pytest.mark.job
DIM = 4
DATA = [(x, x.flip(0)) for x in torch.randn(64, DIM, generator=torch.Generator().manual_seed(0))]


class Masked(nn.Linear):
    """Has a trainable mask."""

    def __init__(self) -> None:
        super().__init__(DIM, DIM)
        self.mask = nn.Parameter(torch.tensor([0.0] * (DIM - 1) + [-math.inf]))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return (super().forward(x) + self.mask).softmax(-1)


def threaded(stages: int, replicas: int, **changed: Any) -> ThreadedJob:
    arguments = {
        "layers": [lambda: nn.Linear(DIM, DIM)] * 2,
        "loss": lambda output, target: nn.functional.mse_loss(output.float(), target),
        "optimizer": lambda parameters: torch.optim.AdamW(parameters, lr=0.01),
        "data": DATA,
    }
    sizes = {"microbatch_size": 2, "microbatches": 2, "stages": stages, "replicas": replicas}
    return ThreadedJob(stages * replicas, "exact", **sizes, **arguments | changed)


def spoil(job: ThreadedJob, rank: int, name: str, state: str, value: float) -> None:
    """Make the rank's next update write `value` into a tensor."""
    engine = job.engines[rank]

    def write(*_: Any) -> None:
        next(one for one in engine.entries() if (one.name, one.state) == (name, state)).tensor.view(-1)[0] = value
        hook.remove()

    hook = engine.state.optimizer.register_step_post_hook(write)


def resumed_step(job: ThreadedJob) -> int:
    decision = job.recover()
    assert isinstance(decision, Resume)
    return decision.step


@pytest.mark.parametrize("rank", [0, 1])
def test_a_replica_also_checks_what_another_one_snapshots(host: Host, rank: int) -> None:
    job, plain = threaded(1, 2, manager_socket=host.manager_socket), threaded(1, 2)
    job.train(1)
    spoil(job, rank, "0.weight", "exp_avg_sq", math.inf)
    job.train(4)
    assert resumed_step(job) == 2
    job.train(4)
    plain.train(4)
    assert_equal(job, plain)


def test_steps_are_not_skipped_because_of_a_bad_update_between_two_snapshots(host: Host) -> None:
    job, plain = (
        threaded(2, 1, manager_socket=host.manager_socket, snapshot_every=4, skip_nonfinite=True),
        threaded(2, 1),
    )
    job.train(1)
    spoil(job, 1, "1.weight", "weight", math.nan)
    job.train(6)
    assert max(job.losses) == 2
    assert resumed_step(job) == 0
    job.train(6)
    plain.train(6)
    assert_equal(job, plain)
    redos = [one for worker in job.workers for one in worker.session.redos]
    assert [(one.step, one.trigger, one.cause) for one in redos] == [(2, "state", "transient")]


def test_a_job_without_snapshots_does_not_skip_every_step_after_a_bad_update() -> None:
    job = threaded(1, 1, skip_nonfinite=True)
    spoil(job, 0, "1.weight", "weight", math.nan)
    with pytest.raises(JobFailed, match="step 1 had non-finite weights"):
        job.train(4)


def test_no_rank_retains_a_snapshot_that_was_computed_from_the_bad_state_of_another(host: Host) -> None:
    job = threaded(2, 1, manager_socket=host.manager_socket, snapshot_every=4)
    job.train(1)
    spoil(job, 1, "1.weight", "exp_avg_sq", math.inf)
    job.train(6)
    assert resumed_step(job) == 0
    assert job.workers[0].snapshots.arenas.held() == {0: {0: {0}, 1: {0}}}


def test_a_weight_that_starts_infinite_and_its_master_are_no_fault_until_they_have_nans(host: Host) -> None:
    data = [(x.bfloat16(), y) for x, y in DATA]
    job = threaded(
        2,
        1,
        manager_socket=host.manager_socket,
        layers=[lambda: Masked().bfloat16()] * 2,
        data=data,
        master_weights=True,
    )
    job.train(2)
    job.leave()
    job.dead = {0, 1}
    assert resumed_step(job) == 2
    job.train(3)
    spoil(job, 1, "1.mask", "exp_avg_sq", math.nan)
    job.train(7)
    assert max(job.losses) == 4


def test_the_check_of_the_state_can_be_turned_off(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOLDFAST_CHECK_FINITE", "off")
    job = threaded(1, 1, manager_socket=host.manager_socket, layers=[Masked] * 2)
    spoil(job, 0, "1.bias", "weight", -math.inf)
    job.train(3)
    job.workers[0].snapshots.wait_before_update()
    assert 3 in job.workers[0].snapshots.arenas.steps()
    assert job.workers[0].session.redos == []


class Tracking(nn.Linear):
    """Has a running statistic that the output does not depend on. Its third value is NaN."""

    def __init__(self, place: str) -> None:
        super().__init__(DIM, DIM)
        self.register_buffer("seen", torch.zeros(()))
        self.register_buffer("placeholder", torch.tensor([math.nan, math.inf]))
        self.register_buffer("buffer", torch.zeros(2))
        self.extra, self._place = torch.zeros(2), place

    def get_extra_state(self) -> dict[str, torch.Tensor]:
        return {"extra": self.extra}

    def set_extra_state(self, state: dict[str, torch.Tensor]) -> None:
        self.extra = state["extra"].clone()

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.seen += 1
        getattr(self, self._place).add_(math.nan if self.seen == 5 else 1)
        return super().forward(x)


@pytest.mark.parametrize("place", ["buffer", "extra"])
def test_a_nan_that_no_weight_shows_is_not_snapshotted(host: Host, place: str) -> None:
    job = threaded(1, 1, manager_socket=host.manager_socket, layers=[lambda: Tracking(place)])
    job.train(6)
    assert resumed_step(job) == 2


def flip(job: ThreadedJob, rank: int, name: str, state: str = "weight") -> None:
    job.workers[rank].snapshots.wait_before_update()
    entry = next(one for one in job.engines[rank].entries() if (one.name, one.state) == (name, state))
    entry.tensor.view(-1).view(torch.int32)[-1] ^= 1 << 8


def test_replicas_that_differ_return_to_a_step_at_which_they_were_equal_but_only_once(host: Host) -> None:
    job, plain = threaded(1, 2, manager_socket=host.manager_socket, audit_every=2), threaded(1, 1)
    job.train(2)
    flip(job, 1, "1.bias", "exp_avg")
    job.train(4)
    assert resumed_step(job) == 2
    job.train(4)
    plain.train(4)
    assert_equal(job, plain)
    flip(job, 0, "0.weight")
    job.train(6)
    assert resumed_step(job) == 4
    flip(job, 0, "0.weight")
    job.train(6)
    assert [(engine.step, engine.peers()) for engine in job.engines] == [(6, (0,)), (6, (1,))]


def weights(job: ThreadedJob) -> list[list[float]]:
    return [engine.state.modules[1].weight.view(-1).tolist() for engine in job.engines]


@pytest.mark.parametrize("lost", [{1}, {0, 1}])
def test_replicas_that_differ_by_design_are_reported_once_and_each_recovers_its_own_state(
    host: Host, lost: set[int]
) -> None:
    job = threaded(1, 2, manager_socket=host.manager_socket)
    job.train(1)
    flip(job, 1, "1.weight")
    job.train(4)
    job.leave()
    before = weights(job)
    assert [sent.step for sent in job.workers[0].session.sent if isinstance(sent, ReplicaSums)] == [2]
    job.dead = lost
    assert resumed_step(job) == 4
    assert weights(job) == before != before[::-1]
    assert [(engine.peers(), engine.lossy.since) for engine in job.engines] == [((0,), 0), ((1,), 0)]


def flip_each_layer_in_the_update(job: ThreadedJob, step: int) -> None:
    job.train(step - 1)
    for layer in range(2):
        flip(job, 1, f"{layer}.weight")
    job.train(step)


def test_the_next_barrier_finds_shares_of_replicas_that_differ(host: Host) -> None:
    job = threaded(1, 2, manager_socket=host.manager_socket)
    flip_each_layer_in_the_update(job, 4)
    job.train(5)
    job.leave()
    before = weights(job)
    job.dead = {1}
    assert resumed_step(job) == 5
    assert weights(job) == before != before[::-1]
    assert job.engines[1].lossy.since == 0


def test_an_audited_job_returns_to_the_last_shares_that_were_equal(host: Host) -> None:
    job, plain = threaded(1, 2, manager_socket=host.manager_socket, audit_every=100), threaded(1, 1)
    flip_each_layer_in_the_update(job, 5)
    job.train(6)
    assert resumed_step(job) == 4
    job.train(6)
    plain.train(6)
    assert_equal(job, plain)


def test_a_restore_refuses_shares_of_replicas_that_differ(host: Host) -> None:
    job = threaded(1, 2, manager_socket=host.manager_socket)
    flip_each_layer_in_the_update(job, 4)
    job.leave()
    worker = job.workers[1]
    formed = Form(2, tuple(Participant(rank, 0, 0, Source("snapshot")) for rank in (0, 1)), 4)
    with pytest.raises(SnapshotIncomplete, match="differ between ranks"):
        worker.memory.restore(formed)
    assert (worker.session.sent[-1].step, list(worker.session.sent[-1].parts)) == (4, [DIVERGED])
    worker.memory.restore(replace(formed, resume_step=3))
    assert worker.engine.step == 3


def test_tied_weights_are_compared_between_stages() -> None:
    layers = [nn.Linear(DIM, DIM) for _ in range(2)]
    layers[1].weight = layers[0].weight
    job = threaded(2, 1, layers=layers)
    job.train(1)
    flip(job, 1, "1.weight")
    job.recover()
    assert disagree(worker.session.sent[-1].sums for worker in job.workers)


def test_an_embedding_that_rescales_its_rows_may_differ() -> None:
    data = [(torch.tensor(index % 8), y) for index, (_, y) in enumerate(DATA)]
    job = threaded(1, 2, layers=[lambda: nn.Embedding(8, DIM, max_norm=0.1)], data=data)
    job.train(1)
    assert resumed_step(job) == 1
    assert not torch.equal(*(engine.state.modules[0].weight for engine in job.engines))
    assert [engine.peers() for engine in job.engines] == [(0,), (1,)]
