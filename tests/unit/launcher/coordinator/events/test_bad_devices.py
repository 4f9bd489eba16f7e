"""Whether the leader blames a device or the script, and where the rank goes."""

from dataclasses import replace

import pytest

from holdfast.launcher.cli.status import describe
from holdfast.launcher.coordinator import dispatch
from holdfast.launcher.coordinator.events import bad_devices, drain, rank_events
from holdfast.launcher.coordinator.state.actions import Action
from holdfast.launcher.coordinator_client import state_of
from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.messages.agent import Adopt, AgentFailed, RankExited, StopJob
from holdfast.proto.messages.bad_device import BadDevice
from holdfast.proto.messages.bad_steps import BatchFailed
from holdfast.proto.messages.skips import Skip, StepFailed

from support.coordinator import Cluster, event, host, of

ECC, NVLINK, ASSERT, ACCESS = (
    f"RuntimeError at train.py:7 ({kind})"
    for kind in ("uncorrectable ECC error", "uncorrectable NVLink error", "device-side assert", "illegal memory access")
)


def fail(cluster: Cluster, rank: int, error: str = "", device: str = "place:0", step: int = 5) -> list[Action]:
    """Report a rank's device: as suspected with an `error`, and otherwise as unhealthy."""
    record = cluster.job.ranks[rank]
    bad = BadDevice(device, 0, rank, "it failed", error, suspected=bool(error), step=step)
    rank_events.on_rank_exited(cluster.job, cluster.now_ns, RankExited(rank, record.incarnation, "exit 1"))
    return bad_devices.on_failed(
        cluster.job, cluster.now_ns, record.host, AgentFailed(bad.reason, rank=rank, device=bad)
    )


def with_spares(count: int) -> Cluster:
    cluster = Cluster(spread=False)
    for index in range(3, 3 + count):
        cluster.hello(host(index))
    return cluster


def commit(cluster: Cluster, step: int) -> list[Action]:
    return rank_events.on_committed(cluster.job, 0, cluster.job.membership.generation, step, cluster.now_ns, 0.0, False)


def states(cluster: Cluster) -> list[tuple[int, str]]:
    return [(row["host"], row["state"]) for row in dispatch.status(cluster.job)["bad_devices"]]


def test_an_unused_gpu_of_the_host_is_preferred_to_a_spare() -> None:
    cluster = with_spares(1)
    cluster.job.book.all[1].gpus = 2
    assert of(Adopt, fail(cluster, 1, device="GPU-a")) == [Adopt(1, 1, 1)]


def test_a_rank_waits_for_a_healthy_device_and_returns_when_its_own_is_cleared() -> None:
    cluster = with_spares(0)
    assert not of(Adopt, fail(cluster, 1))
    lines = describe("job", "", state_of(pb.StatusReply(**dispatch.status(cluster.job))))
    assert {"excluded: device host1/place:0: it failed", "host 1 (host1) has no usable device"} <= {*lines}
    assert drain.on_drain(cluster.job, cluster.now_ns, "host1/place:7", undo=True)[1]
    actions, refused, told = drain.on_drain(cluster.job, cluster.now_ns, "host1/place:0", undo=True)
    assert (refused, told) == ("", "host1/place:0 is available again")
    assert (of(Adopt, actions), event(actions, "device_cleared")["host"]) == ([Adopt(1, 1, 1)], 1)


def test_a_job_that_waits_in_vain_blames_the_device() -> None:
    cluster = Cluster(spread=False, wait_ns=1)
    fail(cluster, 1)
    stop = of(StopJob, cluster.pass_time(0.5, 0, 1, 2))[0]
    assert isinstance(stop, StopJob)
    assert stop.interrupted
    assert stop.reason.startswith("device place:0 of host host1 is excluded (it failed); no host became available")


@pytest.mark.parametrize("also", ["nothing", "another device", "a host"])
def test_a_requeue_is_not_requested_if_only_a_device_of_an_earlier_launch_is_missing(also: str) -> None:
    cluster = Cluster(spread=False, wait_ns=1)
    cluster.job.book.all[1].bad_devices = (BadDevice("place:0", 0, reason="it failed"),)
    fail(cluster, 1)
    if also == "another device":
        fail(cluster, 2)
    if also == "a host":
        cluster.kill(2)
    stop = of(StopJob, cluster.pass_time(0.5, *cluster.job.book.live()))[0]
    assert (stop.exit_code, stop.interrupted) == (1, also != "nothing")
    assert ("run the job on other hosts" in stop.reason) == (also == "nothing")


def test_a_host_that_returns_with_its_bad_device_gets_no_rank() -> None:
    cluster = Cluster()
    cluster.hello(replace(host(3), bad_devices=(BadDevice("place:0", 0),)))
    assert [order.host for order in of(Adopt, cluster.kill(2)) if isinstance(order, Adopt)] == [0]


def test_a_suspected_device_is_excluded_only_once_training_has_passed_the_step() -> None:
    cluster = with_spares(1)
    assert of(Adopt, fail(cluster, 1, "SIGSEGV")) == [Adopt(3, 1, 1)]
    commit(cluster, 6)
    assert states(cluster) == [(1, "suspected")]
    assert event(commit(cluster, 7), "device_excluded")["rank"] == 1
    assert states(cluster) == [(1, "excluded")]


def test_an_error_that_follows_its_rank_excludes_nothing_even_many_steps_later() -> None:
    for step in (5, 50):
        cluster = with_spares(2)
        fail(cluster, 1, "OutOfMemoryError at train.py:7")
        commit(cluster, step)
        actions = fail(cluster, 1, "OutOfMemoryError at train.py:7")
        assert (len(of(StopJob, actions)), of(Adopt, actions)) == (1, [])
        assert fail(cluster, 2, "OutOfMemoryError at train.py:7") == []
        assert states(cluster) == []


def test_two_devices_may_both_compute_wrong_values() -> None:
    cluster = with_spares(2)
    for rank in (1, 2):
        assert not of(StopJob, fail(cluster, rank, "DeviceFault at train.py:7"))
        commit(cluster, 50 * rank)
    assert states(cluster) == [(1, "excluded"), (2, "excluded")]


@pytest.mark.parametrize("reported", [True, False], ids=["progress reported", "not yet reported"])
@pytest.mark.parametrize(
    ("first", "second", "step", "unrelated"),
    [
        (ECC, NVLINK, 5, True),
        (ECC, NVLINK, 25, True),
        (ECC, ECC, 6, False),
        (ECC, ECC, 7, True),
        (ASSERT, ACCESS, 5, False),
        (ASSERT, ACCESS, 25, True),
        (ACCESS, ACCESS, 105, False),
        (ACCESS, ACCESS, 106, True),
    ],
)
def test_a_second_device_is_excluded_too_if_its_failure_is_unrelated(
    first: str, second: str, step: int, unrelated: bool, reported: bool
) -> None:
    cluster = with_spares(2)
    fail(cluster, 1, first)
    if reported:
        commit(cluster, step)
    assert bool(of(StopJob, fail(cluster, 2, second, step=step))) != unrelated
    commit(cluster, step + 2)
    assert states(cluster) == [(1, "excluded"), (2, "excluded")] * unrelated


def test_a_batch_that_an_agent_blames_is_skipped_once_and_only_in_a_generation_that_has_not_formed() -> None:
    cluster = with_spares(0)
    report = StepFailed(1, Skip(7, 7), "error", "CUDA error: out of memory", samples=(12, 13), limit=1)

    def blame(rank: int, failed: StepFailed) -> list[Action]:
        return dispatch.on_agent_message(cluster.job, rank, BatchFailed(rank, failed), cluster.now_ns, foreign=False)

    assert blame(1, report) == []
    rank_events.on_rank_exited(cluster.job, cluster.now_ns, RankExited(1, 0, "exit 1"))
    redone = event(blame(1, report), "step_redone")
    assert (redone["action"], redone["rank"], redone["samples"]) == ("skipped", 1, [12, 13])
    assert blame(2, report) == []
    assert cluster.job.recoveries.redo.failed.skips == (report.remedy,)
    (stop,) = of(StopJob, blame(1, replace(report, remedy=Skip(9, 9))))
    assert "--skip-bad-steps 1 is used up" in stop.reason
