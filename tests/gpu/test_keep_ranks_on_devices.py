"""Recoveries with a backend whose aborted collectives end without an error, and leave garbage."""

from functools import cache

import pytest

from support.protect_jobs import assert_only_lost_ranks_were_replaced, different, run

pytestmark = pytest.mark.usefixtures("sim")

AUTO = ("--snapshot-every", "auto", "--mtbf", "999d")


def job(folder, kind, *options):
    arguments = ("--steps", "12", "--device", "sim", "--backend", "simccl", *kind)
    return run(folder, *options, script="guarded.py", arguments=arguments)


@pytest.fixture(scope="module")
def unbroken(tmp_path_factory):
    return cache(lambda kind: job(tmp_path_factory.mktemp("unbroken"), kind).states)


@pytest.mark.slow("two jobs, one of them with kills")
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ((), ()),
        pytest.param(("--sharded",), (), marks=pytest.mark.long),
        pytest.param((), AUTO, marks=pytest.mark.long),
    ],
)
def test_no_result_of_an_aborted_collective_reaches_the_state(tmp_path, unbroken, kind, options):
    faults = "rank=0,step=4,at=backward;rank=2,step=9,at=optimizer"
    broken = job(tmp_path, kind, "--keep-ranks", "--faults", faults, *options)
    assert_only_lost_ranks_were_replaced(broken, 2)
    assert all(one["exact"] for one in broken.of("recovery"))
    assert different(unbroken(kind), broken.states) == []


@pytest.mark.slow("a job with a kill")
def test_survivors_save_the_last_step_while_their_devices_wait_for_the_lost_rank(tmp_path, unbroken):
    broken = job(tmp_path, ("--meet", "12"), *AUTO, "--faults", "rank=1,step=12,at=backward")
    assert different(unbroken(()), broken.states) == []
    assert [one["resume_step"] for one in broken.of("recovery")] == [11], broken.output
