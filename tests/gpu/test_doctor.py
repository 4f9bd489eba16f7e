"""`holdfast doctor` measures the accelerator, and runs its jobs on it."""

import json
import os
import sys

import pytest

from holdfast.launcher.agent.rendezvous.loopback import bound_store
from holdfast.launcher.doctor import jobs as doctor_jobs

from support import doctor as doctor_support
from support import warm
from support.doctor import failures
from support.gpus import gpus_of_host, has_gpus, require_gpus
from support.jobs import DEADLINE_S
from support.shared_gpus import own_nccl_host

doctor = doctor_support.doctor


@pytest.mark.slow("runs four jobs")
@pytest.mark.parametrize("jobs", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_sound_host_passes(doctor, jobs):
    checks = doctor(*([] if jobs else ["--no-jobs"]))
    assert not failures(checks)
    assert "from cuda:" in checks["copy rate"]["detail"]
    assert {checks[api]["status"] for api in ("Trainer", "protect()")} == {"pass" if jobs else "skip"}


@pytest.mark.slow("runs four jobs")
@pytest.mark.long
def test_a_context_on_another_ranks_gpu_is_reported(doctor, tmp_path, monkeypatch):
    require_gpus(2, "one rank uses the GPU of another")
    text = doctor_jobs.SCRIPT.read_text().replace("run = holdfast", "torch.ones(1, device='cuda:0'); run = holdfast")
    (tmp_path / "job.py").write_text(text)
    monkeypatch.setattr(doctor_jobs, "SCRIPT", tmp_path / "job.py")
    found = failures(doctor("--nproc-per-node=2"))
    assert list(found) == ["protect()"]
    assert found["protect()"].endswith(": rank 1 trains on GPU 1, but has contexts on GPUs [0, 1]")


def test_two_hosts_time_a_collective_over_nccl(tmp_path):
    store = bound_store("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    command = [sys.executable, "-m", "holdfast.runtime.trainer.comm.pair_rate"]
    places = [[str(host), f"127.0.0.1:{store.port}", "127.0.0.1", tmp_path / f"{host}.json"] for host in range(2)]
    variables = [gpus_of_host(host, 2) | ({} if has_gpus(2) else own_nccl_host(host)) for host in range(2)]
    hosts = [warm.Popen(command + places[host], env=os.environ | variables[host]) for host in range(2)]
    assert [host.wait(DEADLINE_S) for host in hosts] == [0, 0]
    result = json.loads((tmp_path / "1.json").read_text())
    assert (result["backend"], result["gb_per_s"] > 0) == ("nccl", True)
