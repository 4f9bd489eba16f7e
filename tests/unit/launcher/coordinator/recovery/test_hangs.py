"""The hang detector, fed with the agents' real assessments under a virtual clock."""

from dataclasses import replace

import pytest
from rich.console import Console

from holdfast.launcher.agent.ranks.failure_detector import Health, Sample, assess, judge
from holdfast.launcher.agent.telemetry.metrics import exposition
from holdfast.launcher.cli.status import describe
from holdfast.launcher.coordinator import dispatch
from holdfast.launcher.coordinator.recovery.diagnosis import diagnose
from holdfast.launcher.coordinator.state.actions import Record
from holdfast.launcher.coordinator_client import state_of
from holdfast.launcher.observe.screen import dashboard
from holdfast.launcher.options import Limits
from holdfast.launcher.records.model import RunModel
from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.lease import Phase
from holdfast.proto.messages.agent import StopJob
from holdfast.proto.messages.rank import Fence, RestartPolicy
from holdfast.proto.messages.stalls import JOB_HUNG, CheckDevice, KillRank, RecordedCollective, Stalls, Whereabouts

from support.coordinator import Cluster, S, event, of

LIMITS = Limits()


def idle(seconds):
    where = Whereabouts(("a frame",), "train.py:7", "get", quiet_s=seconds)
    times = dict.fromkeys(("idle_ns", "rest_ns", "unworked_ns"), seconds * S)
    return Sample(hello=True, phase=Phase.SCRIPT, whereabouts=where, **times)


def varied(base, where=None, **changes):
    return lambda s: replace(base(s), whereabouts=replace(base(s).whereabouts, **where or {}), **changes)


def waiting(name="all_reduce", call="backward", line="train.py:80", number=1042, **where):
    where = {"collectives": (RecordedCollective("0", number, name),), "connections": (1,), **where}
    return lambda seconds: varied(idle, {"call": call, "line": line, "waiting_s": seconds, **where})(seconds)


def receiving(call="run", **where):
    return varied(waiting(call=call, collectives=(), interruptible=True, **where), phase=Phase.WAITING)


def on_gpu(base):
    return lambda seconds: replace(base(seconds), on_gpu=True, unworked_ns=0, device_stall_ns=seconds * S)


BARRIER = waiting("barrier", "barrier", "train.py:88")
SLEEPING = varied(idle, rest_ns=0)
BUSY = varied(SLEEPING, unworked_ns=0)
DOWNLOADING = varied(idle, {"quiet_s": 0})


class Stalled(Cluster):
    def __init__(self, policy=RestartPolicy.RESTART_ALL):
        super().__init__()
        self.job.membership.policy = policy

    def watch(self, *ranks, until_s=600, steps=(5, 5, 5), every_s=1):
        """Report until the detector intervenes. Returns when it did, or None, and all its actions."""
        actions = []
        for seconds in range(2, until_s, every_s):
            self.now_ns += S
            for rank, sample in enumerate(ranks):
                who = {"rank": rank, "incarnation": self.job.ranks[rank].incarnation, "step": steps[rank]}
                report = Stalls((replace(assess(sample(seconds), LIMITS), **who),) if sample else ())
                actions += dispatch.on_agent_message(self.job, rank, report, self.now_ns, foreign=False)
                if of((Fence, KillRank, StopJob), actions):
                    return seconds, actions
        return None, actions

    def recover(self):
        membership = self.job.membership
        membership.fence(self.now_ns, "recovery")
        membership.joins = {rank: self.joined(rank, 5) for rank in range(3)}
        membership.form(5)


def text_of(*ranks):
    stalls = [replace(assess(sample(40), LIMITS), rank=rank) for rank, sample in enumerate(ranks)]
    return diagnose(stalls, {rank: chr(ord("a") + rank // 2 % 26) for rank in range(len(ranks))}).text


def test_equal_ranks_are_grouped_and_the_odd_one_is_named():
    assert text_of(*[waiting()] * 5, BARRIER, *[waiting()] * 58) == (
        "rank 5 (host c) is in barrier() at train.py:88; the other 63 ranks wait in all_reduce 1042 at train.py:80"
    )
    assert text_of(waiting(), BARRIER).startswith("rank 1 (host a) is in barrier()")
    assert text_of(idle, idle, BARRIER).startswith("ranks 0, 1 (host a) are blocked in get() at train.py:7")
    assert "train.py:80 (all_reduce 1043); the other 2" in text_of(waiting(number=1043), waiting(), waiting())
    assert len(text_of(*(waiting(number=rank + 1) for rank in range(1024)))) < 400


def test_a_deadlock_restarts_a_scripts_ranks():
    seconds, actions = Stalled().watch(waiting(), BARRIER, waiting())
    assert 15 < seconds <= 20
    assert event(actions, "hang")["suspects"] == [1]
    assert of(Fence, actions)[0].reason.startswith(f"{JOB_HUNG}rank 1 (host host1) is in barrier()")


@pytest.mark.parametrize("odd", [receiving("steps"), BARRIER])
def test_a_deadlock_replaces_only_a_trainers_odd_rank(odd):
    _, actions = Stalled(policy=RestartPolicy.REPLACE_ONE).watch(receiving(), odd, receiving())
    assert [order.rank for order in of(KillRank, actions)] == [1]


@pytest.mark.parametrize(
    "ranks",
    [
        (receiving(sent={2: 4}), receiving(sent={2: 9}), receiving(received={0: 4, 1: 8})),
        (receiving(), receiving(connections=(1, 7, 8), backlogged=(7, 8)), receiving("steps", connections=(7,))),
    ],
)
def test_a_stuck_link_is_named_and_costs_a_trainer_no_process(ranks):
    _, actions = Stalled(policy=RestartPolicy.REPLACE_ONE).watch(*ranks)
    assert event(actions, "hang")["links"] == [{"sender": 1, "receiver": 2}]
    assert (len(of(Fence, actions)), of(KillRank, actions)) == (1, [])


@pytest.mark.parametrize("slow", [BUSY, DOWNLOADING, varied(idle, debugged=True), varied(idle, phase=Phase.DONE), None])
@pytest.mark.parametrize("others", [BARRIER, idle, on_gpu(BARRIER)])
def test_nothing_is_killed_while_one_rank_works(slow, others):
    assert Stalled().watch(slow, others, others, until_s=40_000, every_s=1000)[0] is None


@pytest.mark.parametrize(("blocked", "lease_s"), [(idle, 300), (SLEEPING, 3000)])
def test_a_rank_that_blocks_in_its_own_code_is_named_and_replaced_after_its_lease(blocked, lease_s):
    cluster = Stalled()
    assert event(cluster.watch(waiting(), blocked, waiting(), until_s=35)[1], "stall")["suspects"] == [1]
    seconds, actions = cluster.watch(waiting(), blocked, waiting(), until_s=4000, every_s=10)
    assert lease_s < seconds < lease_s + 50
    assert [order.rank for order in of(KillRank, actions)] == [1]


def starting(base, **changes):
    return lambda seconds: replace(base(seconds), hello=False, whereabouts=Whereabouts(), **changes)


@pytest.mark.parametrize("others", ["in a barrier", "joined"])
@pytest.mark.parametrize(
    ("slow", "limit_s"),
    [
        (starting(BUSY), None),
        (starting(idle, debugged=True), None),
        (starting(BUSY, repeats=True), 6000),
        (starting(BUSY, repeats=True, setup_ns=1000 * S), 20_000),
        (starting(SLEEPING), 6000),
        (starting(idle), 600),
        (starting(idle, timeout_ns=7200 * S), 7200),
    ],
)
def test_a_setup_is_hung_only_when_its_slowest_rank_is(slow, limit_s, others):
    cluster = Stalled()
    cluster.job.membership.fence(cluster.now_ns, "recovery")
    other = starting(idle)
    if others == "joined":
        cluster.job.membership.joins = {rank: cluster.joined(rank, 5) for rank in (0, 1)}
        other = varied(idle, phase=Phase.WAITING)
    seconds, actions = cluster.watch(other, other, slow, until_s=30_000, every_s=100)
    if limit_s is None:
        assert actions == []
    else:
        (order,) = actions
        assert limit_s < seconds < limit_s + 500
        assert (order.rank, order.option) == (2 if others == "joined" else 0, "--lease-start")


def test_a_hung_setup_is_found_while_the_job_trains_without_that_rank():
    cluster = Stalled(RestartPolicy.REPLACE_ONE)
    del cluster.job.membership.members[2]
    seconds, (order,) = cluster.watch(None, None, starting(idle), until_s=1000, every_s=10)
    assert (seconds > 600, order.rank) == (True, 2)


PATIENT = waiting(collectives=(RecordedCollective("0", 1042, "all_reduce", timeout_s=7200),))


@pytest.mark.parametrize(
    ("odd", "others", "limit_s"),
    [
        (idle, PATIENT, 7200),
        (SLEEPING, PATIENT, 7200),
        (idle, idle, 7200),
        (on_gpu(waiting(collectives=())), on_gpu(PATIENT), 7200),
        pytest.param(idle, waiting(), 300, id="the timeout is another group's"),
        pytest.param(BARRIER, PATIENT, 15, id="mismatch"),
        pytest.param(PATIENT, PATIENT, 15, id="deadlock"),
        pytest.param(on_gpu(PATIENT), on_gpu(PATIENT), 120, id="deadlock on GPUs"),
    ],
)
def test_the_scripts_timeout_applies_unless_all_ranks_wait_for_each_other(odd, others, limit_s):
    ranks = [varied(rank, timeout_ns=7200 * S) for rank in (others, odd, others)]
    assert limit_s < Stalled().watch(*ranks, until_s=8000, every_s=10)[0] < limit_s + 50


def test_a_trainers_rank_has_no_lease_while_it_waits_in_its_own_collective():
    assert judge(varied(BARRIER, phase=Phase.USER)(9000), LIMITS).health is Health.ALIVE
    assert judge(varied(BUSY, phase=Phase.USER, waited_ns=8999 * S)(9000), LIMITS).health is Health.ALIVE
    assert judge(varied(BUSY, phase=Phase.USER)(9000), LIMITS).health is Health.HUNG


@pytest.mark.parametrize("unsure", [waiting(connections=()), varied(waiting(), unworked_ns=0)])
def test_a_wait_that_may_hide_progress_gets_the_entire_lease(unsure):
    assert Stalled().watch(unsure, waiting(), waiting(), every_s=10)[0] > 300


def test_nothing_is_decided_while_a_host_is_silent():
    cluster = Stalled()
    assert cluster.watch(waiting(), BARRIER, waiting(), until_s=17)[0] is None
    assert cluster.watch(waiting(), BARRIER, until_s=60)[0] is None


@pytest.mark.parametrize("policy", [RestartPolicy.RESTART_ALL, RestartPolicy.REPLACE_ONE])
def test_a_hang_that_returns_at_the_same_place_stops_the_job(policy):
    cluster = Stalled(policy)
    for step in (5, 6):
        assert not of(StopJob, cluster.watch(receiving(), BARRIER, receiving(), steps=(step,) * 3)[1])
        cluster.recover()
    (stop,) = of(StopJob, cluster.watch(receiving(), BARRIER, receiving(), steps=(6, 6, 6))[1])
    assert (stop.exit_code, stop.interrupted) == (1, False)
    assert "bug in the script: rank 1 (host host1) is in barrier() at train.py:88" in stop.reason


def test_a_lost_order_is_repeated_and_is_no_second_hang():
    cluster = Stalled(policy=RestartPolicy.REPLACE_ONE)
    for _ in range(4):
        assert of(KillRank, cluster.watch(receiving(), BARRIER, receiving())[1])


def test_a_link_that_keeps_sticking_is_not_blamed_on_the_script():
    cluster = Stalled(policy=RestartPolicy.REPLACE_ONE)
    stops = []
    for _ in range(3):
        stops.append(of(StopJob, cluster.watch(receiving(sent={1: 1}), receiving(), receiving())[1]))
        cluster.recover()
    assert [[stop.interrupted for stop in found] for found in stops] == [[], [], [True]]


def test_the_gpu_that_is_furthest_behind_is_hung():
    seconds, actions = Stalled().watch(*[on_gpu(waiting())] * 3, steps=(8, 7, 8))
    (order,) = of(KillRank, actions)
    assert seconds > 120
    assert (order.rank, order.option) == (1, "--lease-device")
    assert "furthest behind" in order.proof


def test_a_tie_blames_no_rank_and_has_every_stalled_gpu_checked():
    _, actions = Stalled().watch(*[on_gpu(waiting())] * 3, steps=(8, 7, 7))
    assert [order.rank for order in of(CheckDevice, actions)] == [0, 1, 2]
    assert (len(of(Fence, actions)), of(KillRank, actions)) == (1, [])


@pytest.mark.parametrize(
    ("gpu_busy", "timeout_s", "overdue"), [(True, 1800, True), (False, 0, False), (None, 0, True), (None, 1800, False)]
)
def test_a_rank_without_heartbeats_is_overdue_unless_its_gpu_is_idle_or_may_be(gpu_busy, timeout_s, overdue):
    silent = {"idle_ns": 121 * 10**9, "beat_idle_ns": 121 * 10**9, "timeout_ns": timeout_s * 10**9}
    stall = assess(Sample(hello=True, phase=Phase.SCRIPT, on_gpu=True, gpu_busy=gpu_busy, **silent), Limits())
    assert stall.overdue == stall.gpu_stalled == overdue


def test_a_mismatch_between_gpus_is_certain_early_and_blames_no_device():
    seconds, actions = Stalled().watch(*map(on_gpu, (waiting(), BARRIER, waiting())))
    assert seconds <= 20
    assert not of(KillRank, actions)


def test_status_metrics_and_top_show_a_stall_until_it_ends():
    cluster = Stalled()
    model = RunModel()

    def views(actions):
        for record in of(Record, actions):
            model.add_event({"time": 100.0, **record.event})
        status = state_of(pb.StatusReply(**dispatch.status(cluster.job)))
        console = Console(width=120)
        with console.capture() as top:
            console.print(dashboard(model, 100.0, 120, 30))
        return "\n".join(describe("job", "", status)), top.get(), exposition(status)

    *texts, metrics = views([*cluster.formed, *cluster.watch(BUSY, BARRIER, BARRIER, until_s=42)[1]])
    assert all("stalled" in text and "rank 0 (host host0) is busy in get()" in text for text in texts)
    assert "holdfast_training 0.0\n" in metrics
    assert "holdfast_stall_seconds 40.0\n" in metrics
    *texts, metrics = views(cluster.watch(None, None, None, until_s=3)[1])
    assert not any("stalled" in text for text in texts)
    assert "holdfast_training 1.0\n" in metrics
