"""A sharded script on several hosts: a shrink fetches only the new shares, and warm standbys take over."""

import json
import os
import signal
import sys
from pathlib import Path

import pytest

from support import jobs
from support.hosts import wait_for
from support.loopback import LoopbackJob

SCRIPT = Path(jobs.__file__).parent / "scripts" / "resharded.py"


@pytest.mark.slow("four hosts")
@pytest.mark.parametrize("lost", [1, pytest.param(3, marks=pytest.mark.long)])
def test_fsdp2_shrinks_from_four_hosts_to_three_with_little_more_traffic_than_the_new_shares(lost, tmp_path):
    (tmp_path / "pause").touch()
    options = ("--nnodes", "3:4", "--rdzv-file", str(tmp_path / "meet"), "--local-addr", "127.0.0.1")
    options += ("--rdzv-conf", "last_call_timeout=120", "--host-lease", "15")
    with LoopbackJob(tmp_path, 4) as job:
        for host in range(4):
            job.start(host, *options, str(SCRIPT), str(tmp_path), meet=False)
        wait_for(lambda: len([*tmp_path.glob("waiting-*")]) == 4 and job.events("protected"), jobs.DEADLINE_S, "step 4")
        pid = next(event["pid"] for event in job.events("rank_started") if event["rank"] == lost)
        victim = next(host for host in range(4) if pid in [process.pid for process in job.processes(host, "host")])
        job.send(job.processes(victim, "host"), signal.SIGKILL)
        (tmp_path / "pause").unlink()
        assert job.wait([host for host in range(4) if host != victim], jobs.DEADLINE_S) == [0] * 3, job.output()
    reports = [json.loads((tmp_path / f"restored-{rank}-of-3.json").read_text()) for rank in range(3)]
    print(reports)
    for report in reports:
        assert report["digest"] == (tmp_path / f"state-{report['step']}-of-4").read_text()
        assert report["rebuilt"] + report["ranges"] <= 1.2 * report["share"], reports
    assert any(report["parity"] for report in reports)
    assert any(report["ranges"] > report["share"] / 5 for report in reports)


@pytest.mark.slow("two hosts, and torchrun")
def test_warm_standbys_replace_the_ranks_of_all_hosts(tmp_path):
    (tmp_path / "pause").touch()
    options = ("--warm-standbys", "--host-lease", "30")
    with LoopbackJob(tmp_path, 2) as job:
        for host in range(2):
            job.start(host, *options, str(SCRIPT), str(tmp_path))
        wait_for(lambda: len([*tmp_path.glob("waiting-*")]) == 2, jobs.DEADLINE_S, "step 4")
        wait_for(lambda: job.events("warm_standbys")[1:], jobs.DEADLINE_S, "the standbys of both hosts")
        os.kill(job.events("rank_started")[-1]["pid"], signal.SIGKILL)
        (tmp_path / "pause").unlink()
        assert job.wait([0, 1], jobs.DEADLINE_S) == [0, 0], job.output()
        assert [event["source"] for event in job.events("rank_started")[2:]] == ["warm", "warm"], job.output()
        assert [event["exact"] for event in job.events("recovery")] == [True]
    plain = tmp_path / "plain"
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    assert jobs.execute(plain, [*command, str(SCRIPT), str(plain)]).code == 0
    assert (tmp_path / "state-6-of-2").read_text() == (plain / "state-6-of-2").read_text()
