"""The agent and the coordinator with GPUs: hung kernels in a Trainer, and the ranks of a lost host."""

import json
import signal
import time
from pathlib import Path

import pytest
import torch

from support import jobs
from support.loopback import LoopbackJob
from support.scenarios import once_in_a_run

SCRIPT = Path(jobs.__file__).parent / "scripts" / "gpu_hosts.py"
LEASE = ("--lease-device", "1.5")


def train(folder, *arguments):
    ended = jobs.job(folder, 2, SCRIPT, "trainer", "--out", "out", *arguments, options=LEASE)
    assert ended.code == 0, ended.err
    return ended


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory):
    return once_in_a_run(tmp_path_factory, __name__, lambda folder: train(folder, "--evaluate", "4"))


def test_a_gpu_that_is_busy_between_steps_is_not_hung(uninterrupted):
    assert uninterrupted.started() == {0: 1, 1: 1}


def test_a_gpu_that_waits_in_the_users_collective_is_not_hung_after_the_host_has_moved_on(tmp_path):
    assert train(tmp_path, "--evaluate", "4", "--collective").started() == {0: 1, 1: 1}


def test_only_the_rank_with_a_hung_kernel_is_replaced_and_the_result_is_identical(uninterrupted, tmp_path):
    ended = train(tmp_path, "--hang", "1")
    assert ended.started() == {0: 1, 1: 2}
    assert "killing rank 1, GPU hung for" in ended.err
    torch.testing.assert_close(ended.state(), uninterrupted.state(), rtol=0, atol=0)


def test_nccl_ends_a_protected_script_without_aborting_first(uninterrupted):
    assert json.loads((uninterrupted.folder / "out" / "place-0.json").read_text())[0] == "3"


def test_nccl_gets_the_same_error_mode_if_an_imported_module_calls_protect(tmp_path):
    (tmp_path / "loop.py").write_text("def train(): holdfast.protect()")
    (tmp_path / "main.py").write_text(
        "import os\ndef main(): import loop\nprint(os.environ['TORCH_NCCL_ASYNC_ERROR_HANDLING'])"
    )
    assert jobs.job(tmp_path, 1, tmp_path / "main.py").out.split() == ["3"]


def test_a_preloaded_module_that_uses_the_gpu_is_left_out_of_the_standbys(tmp_path, monkeypatch):
    (tmp_path / "eager.py").write_text("import torch\ntorch.ones(1, device='cuda').cpu()")
    (tmp_path / "main.py").write_text("import eager")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    ended = jobs.job(tmp_path, 1, tmp_path / "main.py", options=("--preload", "eager"))
    assert ended.code == 0, ended.err
    assert "standbys cannot preload eager: it initialises the GPU's driver" in ended.err


def wait_for(job, condition):
    deadline = time.monotonic() + jobs.DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline, job.output()
        time.sleep(0.05)


def test_a_lost_hosts_rank_waits_for_a_host_with_a_free_gpu(mock, uninterrupted, tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_MOCK_GPUS", "8")
    out, resume = tmp_path / "out", tmp_path / "resume"
    program = ("--virtual-local-rank", str(SCRIPT), "trainer", "--out", str(out), "--until", str(resume))
    program += ("--stages", "1")  # the surviving replica has the state
    with LoopbackJob(tmp_path, 2) as job:
        job.start(0, *program, variables={"CUDA_VISIBLE_DEVICES": "4"})
        job.start(1, *program, variables={"CUDA_VISIBLE_DEVICES": "5"})
        wait_for(job, lambda: len(list(out.glob("reached-*"))) == 2)
        job.send(job.processes(1, "host"), signal.SIGKILL)
        wait_for(job, lambda: job.events("host_lost"))
        resume.touch()
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "6,7")
        job.start(2, "--spare", "--node-rank", "1", *program)
        assert job.wait([0, 2], jobs.DEADLINE_S) == [0, 0], job.output()
        assert [(event["rank"], event["host"]) for event in job.events("rank_moved")] == [(1, 2)]
    assert json.loads((out / "place-1.json").read_text())[1:] == ["0", "6"]
    torch.testing.assert_close(jobs.Ended(0, "", "", [], tmp_path).state(), uninterrupted.state(), rtol=0, atol=0)
