"""How the coordinator handles ranks that are in different trainers of the same script."""

from dataclasses import replace as changed

import pytest
import torch
from torch import nn

from holdfast.launcher.coordinator import dispatch
from holdfast.launcher.coordinator.events import rank_events
from holdfast.launcher.coordinator.job import Job
from holdfast.launcher.coordinator.state.actions import Action
from holdfast.launcher.coordinator.state.membership import State
from holdfast.proto.errors import ConfigError
from holdfast.proto.messages.agent import RankExited, StopJob
from holdfast.proto.messages.rank import Fence, Form, Hello, Join
from holdfast.runtime import Trainer


def joined(rank: int, trainer: int, live: int, *held: int, incarnation: int = 0) -> Join:
    told = Join(rank, live, (rank,), {rank: frozenset(held)}, incarnation=incarnation, plan=f"plan {trainer}")
    return changed(told, until={1: 5, 2: 9, 3: 4}[trainer], trainer=trainer)


def one[T: Action](kind: type[T], actions: list[Action]) -> T:
    (found,) = (action for action in actions if isinstance(action, kind))
    return found


def at_second() -> Job:
    """Two ranks whose second trainer is at step 7, in generation 2; the first ended with step 5."""
    job = Job(2)
    for rank in (0, 1):
        rank_events.on_rank_started(job, 1, rank, 0, 100 + rank, 0, "fresh")
        rank_events.on_rank_hello(job, 2, Hello(rank, 0, 100 + rank, 0, job.membership.world_size, 0, -1))
    for rank in (0, 1):
        rank_events.on_join(job, 3, rank, 1, joined(rank, 1, 0))
    for rank in (0, 1):
        rank_events.on_goodbye(job, 4, rank, 0, 5)
    assert one(Fence, rank_events.on_join(job, 5, 1, 1, joined(1, 2, 0))).ranks == (1,), "rank 0 is not there yet"
    assert rank_events.on_join(job, 6, 1, 2, joined(1, 2, 0)) == []
    assert one(Fence, rank_events.on_join(job, 7, 0, 1, joined(0, 2, 0))).generation == 2
    form = one(Form, rank_events.on_join(job, 8, 0, 2, joined(0, 2, 0)))
    assert (form.resume_step, form.solo, form.ranks) == (0, False, (0, 1))
    rank_events.on_committed(job, 0, 2, 7, 9, 1.0, False)
    return job


def lose(job: Job, rank: int, incarnation: int = 0) -> None:
    """Lose a rank, and start and connect its replacement."""
    rank_events.on_rank_exited(job, 10, RankExited(rank, incarnation, "SIGKILL", detected_ns=10, last_progress_ns=4))
    rank_events.on_rank_started(job, 11, rank, incarnation + 1, 200 + rank, 0, "standby")
    rank_events.on_rank_hello(job, 12, Hello(rank, incarnation + 1, 200 + rank, 0, job.membership.world_size, 0, -1))


def test_a_replacement_gets_the_end_of_the_first_trainer_alone_and_then_joins_the_others_at_the_second() -> None:
    job = at_second()
    lose(job, 1)
    assert rank_events.on_join(job, 13, 0, 3, joined(0, 2, 7, 6, 7)) == []
    form = one(Form, rank_events.on_join(job, 14, 1, 3, joined(1, 1, -1, 5, incarnation=1)))
    assert (form.resume_step, form.solo, form.overtaken, form.ranks) == (5, True, True, (1,))
    assert job.membership.state is State.FORMING
    rank_events.on_goodbye(job, 15, 1, 1, 5)
    form = one(Form, rank_events.on_join(job, 16, 1, 3, joined(1, 2, -1, 6, 7, incarnation=1)))
    assert (form.resume_step, form.solo, form.ranks) == (7, False, (0, 1))


def test_a_rank_that_is_lost_before_the_second_trainer_began_is_no_latecomer_to_it() -> None:
    """Its own initial state is used, since no rank has trained from a different one."""
    job = at_second()
    for rank in (0, 1):
        rank_events.on_goodbye(job, 20, rank, 0, 9)
    rank_events.on_join(job, 21, 0, 2, joined(0, 3, 0))
    lose(job, 1)
    rank_events.on_join(job, 22, 0, 3, joined(0, 3, 0))
    first = one(Form, rank_events.on_join(job, 23, 1, 3, joined(1, 1, -1, 5, incarnation=1)))
    second = one(Form, rank_events.on_join(job, 24, 1, 3, joined(1, 2, -1, 9, incarnation=1)))
    assert [(form.resume_step, form.overtaken) for form in (first, second)] == [(5, True), (9, False)]
    assert one(Form, rank_events.on_join(job, 25, 1, 3, joined(1, 3, 0, incarnation=1))).ranks == (0, 1)


def test_a_lost_final_state_of_the_first_trainer_stops_the_job_with_advice() -> None:
    job = at_second()
    lose(job, 1)
    stop = one(StopJob, rank_events.on_join(job, 14, 1, 3, joined(1, 1, -1, incarnation=1)))
    assert stop.exit_code == 1
    assert "rank 1 was lost together with its final state of the script's trainer 1" in stop.reason
    assert "--checkpoint-dir" in stop.reason


def test_a_rank_that_ends_without_the_trainer_that_others_wait_with_stops_the_job() -> None:
    job = at_second()
    for rank in (0, 1):
        rank_events.on_goodbye(job, 20, rank, 0, 9)
    rank_events.on_join(job, 21, 0, 2, joined(0, 3, 0))
    rank_events.on_join(job, 22, 0, 3, joined(0, 3, 0))
    ended = rank_events.on_rank_exited(job, 23, RankExited(1, 0, "", finished=True))
    stop = one(StopJob, ended)
    assert stop.exit_code == 2
    assert "rank 1 ended after trainer 2, others are in trainer 3" in stop.reason


def test_a_restarted_coordinator_learns_from_the_ranks_at_which_trainer_they_are() -> None:
    job = Job(2, generation=2, members={0: 0, 1: 0})
    for rank in (0, 1):
        assert (
            rank_events.on_rank_hello(job, 1, Hello(rank, 0, 100 + rank, 0, job.membership.world_size, 2, 7, trainer=2))
            == []
        )
    lose(job, 1)
    rank_events.on_join(job, 13, 0, 3, joined(0, 2, 7, 6, 7))
    assert one(Form, rank_events.on_join(job, 14, 1, 3, joined(1, 1, -1, 5, incarnation=1))).solo
    assert dispatch.status(job)["trainer"] == 2


def test_a_run_whose_first_trainer_was_not_exact_is_not_called_exact_at_its_end() -> None:
    job = at_second()
    job.recoveries.exactness.record(3)
    rank_events.on_goodbye(job, 20, 0, 0, 9)
    rank_events.on_join(job, 21, 0, 2, joined(0, 3, 0))
    assert job.recoveries.exactness.status()["exact"] is False
    assert job.recoveries.exactness.last_line() == "done, NOT exact: an earlier trainer of the script was inexact"
    assert changed(job.recoveries.exactness, earlier=False).last_line() == ""


def test_trainers_that_take_turns_as_for_a_gan_are_refused_and_do_not_wait_for_ever() -> None:
    trainer = Trainer(
        layers=[nn.Linear(2, 2)],
        loss=nn.functional.mse_loss,
        optimizer=lambda p: torch.optim.SGD(p, lr=0.1),
        data=torch.utils.data.TensorDataset(torch.ones(8, 2), torch.ones(8, 2)),
        microbatch_size=2,
        microbatches=2,
    )
    steps = trainer.steps(until=3)
    next(steps).run()
    step = next(steps)
    trainer._session.leave()  # as the next trainer does when its first step is asked for
    with pytest.raises(ConfigError, match="step 2 of trainer 1: a later Trainer has started"):
        step.run()
