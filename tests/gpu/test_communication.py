"""A Trainer follows NCCL's rules, and a failure inside any communication kernel costs no bit and no healthy rank."""

import json
from functools import cache
from itertools import groupby
from pathlib import Path

import pytest

from holdfast.proto.planning.planner import grid_plan
from holdfast.runtime.trainer.comm.data_plane import route_of
from holdfast.runtime.trainer.pipeline.routes import closing_routes
from holdfast.runtime.trainer.pipeline.schedule import make_schedule

from support import jobs

SCRIPT = Path(jobs.__file__).parent / "scripts" / "linkjob.py"
ZERO = ("--zero", "1")
pytestmark = pytest.mark.slow("real jobs with several failures")
long = pytest.mark.long


@pytest.fixture(scope="module")
def run(tmp_path_factory, mock):
    @cache
    def job(ranks, *arguments, options=(), failures=(), **config):
        folder = tmp_path_factory.mktemp("job")
        arguments += ("--config", json.dumps(config), "--failures", json.dumps(failures), "--out", str(folder / "out"))
        ended = jobs.job(folder, ranks, SCRIPT, *arguments, options=options)
        assert ended.code == 0, ended.err
        assert len([*folder.glob("out/fired-*")]) == len(failures)
        lost = [event["rank"] for event in ended.events if event["event"] == "rank_lost"]
        assert lost == [rank for rank, *_, kind in failures if kind == "kill"], ended.err
        assert ("has hung" in ended.err) == any(kind == "stall" for *_, kind in failures), ended.err
        return ended

    return job


def bits(ended):
    return {name: tensor.numpy().tobytes() for name, tensor in ended.state().items()}


def test_the_training_thread_launches_everything_in_the_order_that_is_proved(run):
    plan, ended = grid_plan(layers=4, stages=2, replicas=2, microbatches=4), run(4, options=ZERO, stages=2)
    for rank, schedule in enumerate(make_schedule(plan).ranks):
        transfers = [route_of(rank, launch.peer) for some in schedule.launches for launch in some]
        closing = [route for route in (*closing_routes(plan, [(0, 3)]), *map(plan.workers, range(4))) if rank in route]
        told = ended.told(rank)
        routes = [*map(tuple, told["routes"])]
        assert routes[: len(transfers)] == transfers
        assert [route for route, _ in groupby(routes[len(transfers) :])] == [route for route, _ in groupby(closing)]
        assert (told["threads"], told["late_connects"], told["left_open"]) == (["MainThread"], 0, 0)


def test_flash_attention_is_made_deterministic(run):
    assert run(4, options=ZERO, stages=2).told()["flash_attention"] == "1"


def test_a_step_waits_for_the_device_only_before_its_barrier_and_after_gathering_the_shards(run):
    few, many = run(4, options=ZERO, stages=2), run(4, options=ZERO, stages=2, microbatches=12)
    for rank in range(4):
        assert many.told(rank)["synchronizations"] == few.told(rank)["synchronizations"] == 2


def test_replicas_with_different_initial_weights_need_one_communicator_each(run):
    ended = run(4, "--unseeded", stages=1)
    assert [ended.told(rank)["communicators"] for rank in range(4)] == [1] * 4
    assert bits(ended) == bits(run(1, "--unseeded"))


@pytest.mark.parametrize(
    ("rank", "kinds", "options"),
    [
        (0, ("drop", "drop", "kill"), ZERO),
        *(
            pytest.param(rank, (kind,), options, marks=long)
            for rank, options in ((0, ZERO), (3, ZERO), (1, ()), (2, ()))
            for kind in ("kill", "drop")
        ),
    ],
    ids=str,
)
def test_a_failure_in_each_communication_kernel_of_a_step(run, rank, kinds, options):
    points = len(run(4, options=options, stages=2).told(rank)["routes"])
    failures = tuple((rank, 2 + 2 * point, point, kinds[point % len(kinds)]) for point in range(points))
    steps = ("--steps", str(2 * points + 1))
    assert bits(run(4, *steps, options=options, failures=failures, stages=2)) == bits(run(1, *steps))


def test_a_death_while_connecting_and_a_link_that_stalls_without_an_error(run):
    failures = ((1, 0, "connect", "kill"), (2, 3, 1, "stall"))
    ended = run(3, options=("--lease-device", "5"), failures=failures, stages=3)
    assert bits(ended) == bits(run(4, options=ZERO, stages=2))


@long
@pytest.mark.parametrize(
    ("options", "config"),
    [
        ((), {"stages": 4, "validate_every": 2}),
        ((), {"stages": 4, "interleave": 2}),
        ((), {"stages": 2, "interleave": 2, "validate_every": 1}),
        (("--snapshot-every", "auto"), {"stages": 2, "schedule": "gpipe"}),
        (("--snapshots", "off"), {"stages": 1}),
    ],
    ids=str,
)
def test_every_schedule(run, options, config):
    ended = run(4, "--blocks", "6", options=options, failures=((1, 2, 2, "drop"), (2, 4, 3, "kill")), **config)
    assert bits(ended) == bits(run(1, "--blocks", "6"))


@long
def test_swapped_stages_and_their_shadows(run):
    options = ("--recovery", "neighbours+")
    ended = run(4, "--blocks", "4", options=options, failures=((1, 2, 2, "drop"),), stages=4)
    assert bits(ended) == bits(run(4, "--blocks", "4", options=(*options, "--transport", "sockets"), stages=4))
