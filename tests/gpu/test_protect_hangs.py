"""Hung kernels under protect(), where a stalled GPU may only be waiting in a collective for a slow rank."""

from pathlib import Path

import pytest
import torch

from support import jobs
from support.gpus import gpus_of_host
from support.loopback import LoopbackJob
from support.scenarios import once_in_a_run

SCRIPT = Path(jobs.__file__).parent / "scripts" / "gpu_hosts.py"


def train_on_two_hosts(folder, *arguments):
    with LoopbackJob(folder, 2) as job:
        for host in range(2):
            command = ("--lease-device", "1.5", str(SCRIPT), "protect", "--out", str(folder / "out"), *arguments)
            job.start(host, *command, variables=gpus_of_host(host, 2))
        assert job.wait([0, 1], jobs.DEADLINE_S) == [0, 0], job.output()
        return jobs.Ended(0, "", job.output(), job.events("rank_started"), folder)


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory):
    return once_in_a_run(tmp_path_factory, __name__, lambda folder: train_on_two_hosts(folder, "--evaluate", "5"))


def test_a_gpu_that_waits_for_a_rank_that_evaluates_on_another_host_is_not_hung(uninterrupted):
    assert uninterrupted.started() == {0: 1, 1: 1}


def test_the_rank_whose_gpu_is_furthest_behind_is_named_and_the_result_is_identical(uninterrupted, tmp_path):
    ended = train_on_two_hosts(tmp_path, "--hang", "1")
    (killed,) = [line for line in ended.err.splitlines() if "killing rank" in line]
    assert "killing rank 1, GPU hung" in killed
    assert "furthest behind" in killed
    torch.testing.assert_close(ended.state(), uninterrupted.state(), rtol=0, atol=0)
