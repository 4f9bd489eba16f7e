"""Hung jobs on three hosts are diagnosed and end bit-identical to the uninterrupted run. Slow ones are left alone."""

import urllib.request
from contextlib import contextmanager
from functools import cache

import pytest
import torch

from holdfast.launcher.observe.report import write_report
from holdfast.launcher.records.files import open_run

from support.jobs import DEADLINE_S
from support.loopback import LoopbackJob
from support.protect_jobs import SCRIPTS, different
from support.waiting import wait_for

SCRIPT = SCRIPTS / "hangjob.py"
QUICK = ("--lease-user", "100")  # a deadlock is certain after 5 s
APIS = ["ddp", *(pytest.param(api, marks=pytest.mark.long) for api in ("fsdp2", "trainer"))]


@contextmanager
def started(folder, *arguments, options=QUICK, hosts=3):
    with LoopbackJob(folder, hosts) as job:
        shape = ("--nproc-per-node", str(3 // hosts), "--host-lease", "60")
        for host in range(hosts):
            job.start(host, *shape, *options, str(SCRIPT), *arguments, "--out", str(folder / "out"))
        yield job


def final_states(job):
    assert set(job.wait(list(job.agents), DEADLINE_S)) == {0}, job.output()
    assert "Traceback" not in job.output()
    return [torch.load(job.folder / "out" / f"state{rank}.pt") for rank in range(3)]


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory):
    @cache
    def states(api):
        with started(tmp_path_factory.mktemp(api), api, hosts=1) as job:
            return final_states(job)

    return states


@pytest.mark.slow("two hangs on three hosts, and an uninterrupted run")
@pytest.mark.parametrize("api", APIS)
def test_a_mismatched_collective_and_a_stuck_transfer_are_named_and_recovered(api, tmp_path, uninterrupted):
    with started(tmp_path, api, "mismatch", "stuck") as job:
        assert different(final_states(job), uninterrupted(api)) == []
    mismatch, stuck = {event["step"]: event for event in job.events("hang")}.values()
    assert (mismatch["suspects"], mismatch["links"]) == ([1], [])
    assert "is in barrier() at hangjob.py:" in mismatch["diagnosis"]
    assert {frozenset(link.values()) for link in stuck["links"]} == {frozenset({1, 2})}
    model = open_run(str(tmp_path)).model
    write_report([model], tmp_path / "report.html", model.end)
    report = (tmp_path / "report.html").read_text()
    for hang in (mismatch, stuck):
        assert hang["diagnosis"] in job.output(0)
        assert hang["diagnosis"] in report
    assert [one.kind for one in model.outages] == ["hung", "hung"]


@pytest.mark.long
@pytest.mark.slow("two hangs")
@pytest.mark.parametrize(("api", "option"), [("fsdp2", "--warm-standbys"), ("trainer", "--transport=gloo")])
def test_hangs_are_recovered_together_with_other_options(api, option, tmp_path, uninterrupted):
    with started(
        tmp_path, api, "leave" if api == "trainer" else "mismatch", "stuck", options=(*QUICK, option), hosts=1
    ) as job:
        assert different(final_states(job), uninterrupted(api)) == []
    assert [(one["suspects"], bool(one["links"])) for one in job.events("hang")] == [([1], False), ([], True)]


@pytest.mark.long
@pytest.mark.slow("waits for a lease")
@pytest.mark.parametrize("api", ["ddp", "trainer"])
def test_a_rank_that_blocks_in_its_own_code_is_shown_and_then_replaced(api, tmp_path, uninterrupted, free_port):
    address = f"127.0.0.1:{free_port()}"

    def get(path):
        return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{address}{path}").read()

    with started(tmp_path, api, "block", options=("--lease-user", "60", "--metrics", address), hosts=1) as job:
        wait_for(lambda: job.events("stall") and get("/healthz") == b"stalled\n", DEADLINE_S, "the stall")
        assert b"holdfast_training 0" in get("/metrics")
        assert different(final_states(job), uninterrupted(api)) == []
    (stall,) = job.events("stall")
    assert stall["suspects"] == [1]
    assert "is blocked in wait() at hangjob.py:" in stall["diagnosis"]
    assert job.events("rank_lost")[0]["rank"] == 1


@pytest.mark.long
@pytest.mark.slow("two hangs on three hosts")
@pytest.mark.parametrize("api", ["ddp", "trainer"])
def test_a_hang_that_returns_ends_the_job_with_its_state_saved(api, tmp_path):
    options = (*QUICK, "--checkpoint-dir", str(tmp_path / "saved"))
    with started(tmp_path, api, "leave" if api == "trainer" else "mismatch", "--always", options=options) as job:
        assert job.wait([0, 1, 2], DEADLINE_S) == [1, 1, 1], job.output()
    _, again = job.events("hang")
    assert f"a bug in the script: {again['diagnosis']}" in job.output(2)
    assert "Traceback" not in job.output()
    (saved,) = (tmp_path / "saved").glob("step-*")
    assert int(saved.name.removeprefix("step-")) >= job.events("formed")[-1]["resume_step"] > 0


@pytest.mark.long
@pytest.mark.slow("rank 0 is slow three times")
@pytest.mark.parametrize("api", ["ddp", "trainer"])
def test_ranks_may_wait_for_a_slow_rank_for_longer_than_their_lease(api, tmp_path, uninterrupted):
    with started(tmp_path, api, "compute", "write", "sleep", "--seconds", "25", options=("--lease-user", "10")) as job:
        assert different(final_states(job), uninterrupted(api)) == []
    assert len(job.events("formed")) == 1


@pytest.mark.slow("two hangs and a slow setup on three hosts")
def test_an_idle_rank_is_replaced_in_the_loop_and_in_the_setup_but_a_working_one_is_awaited(tmp_path, uninterrupted):
    arguments = ("ddp", "block", "--setups", "block", "delegate", "--seconds", "15")
    with started(tmp_path, *arguments, options=("--lease-user", "5", "--lease-start", "5")) as job:
        assert different(final_states(job), uninterrupted("ddp")) == []
    lost = [(event["rank"], event["phase"]) for event in job.events("rank_lost")]
    assert lost == [(1, "script"), (0, "starting")], job.output()


@pytest.mark.long
@pytest.mark.slow("rank 1 is idle for longer than its lease")
@pytest.mark.parametrize("api", ["ddp", "trainer"])
def test_an_explicit_lease_wins_over_the_scripts_timeout(api, tmp_path, uninterrupted):
    with started(tmp_path, api, "block", "--timeout", "3600", options=("--lease-user", "5"), hosts=1) as job:
        assert different(final_states(job), uninterrupted(api)) == []
    assert [event["rank"] for event in job.events("rank_lost")] == [1]
