"""A limit on locked memory that would break RDMA is reported, and the Kubernetes recipes lift it."""

import resource
from pathlib import Path

import pytest
import yaml

from holdfast.launcher.agent import memlock
from holdfast.launcher.cli import run
from holdfast.launcher.doctor import machine, verdicts
from holdfast.launcher.doctor.peers import Peers

ALL_USERS = "0 0 4294967295"


@pytest.fixture
def low_limit():
    before = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (32 << 10, before[1]))
    yield
    resource.setrlimit(resource.RLIMIT_MEMLOCK, before)


@pytest.mark.parametrize(
    ("gpus", "device", "capabilities", "users", "status"),
    [
        (8, "uverbs0", "a80425fb", ALL_USERS, "fail"),
        (8, "uverbs0", "a80465fb", ALL_USERS, "pass"),
        (8, "uverbs0", "a80465fb", "0 1000 1", "fail"),
        (8, "other", "0", ALL_USERS, "skip"),
        (0, "uverbs0", "0", ALL_USERS, "skip"),
    ],
)
def test_run_warns_and_doctor_fails_where_a_low_limit_applies_to_rdma(
    low_limit, tmp_path, monkeypatch, capsys, gpus, device, capabilities, users, status
):
    for name, text in {device: "", "status": f"CapEff:\t{capabilities}\n", "uid_map": users, "train.py": ""}.items():
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(memlock, "PROCESS", tmp_path)
    monkeypatch.setattr(memlock, "RDMA_DEVICES", tmp_path)
    monkeypatch.setattr(memlock, "gpu_count", lambda: gpus)
    monkeypatch.delenv("NCCL_IB_HCA", raising=False)
    assert verdicts.locked_memory(Peers().gather(machine.locked_memory), memlock.REMEDY).status == status
    run.parse([str(tmp_path / "train.py")])
    assert ("RLIMIT_MEMLOCK is 32 KiB" in capsys.readouterr().err) == (status == "fail")


@pytest.mark.parametrize("name", ["jobset.yaml", "trainjob.yaml"])
def test_the_pods_may_lock_memory(name):
    spec = next(yaml.safe_load_all((Path(__file__).parents[4] / "examples/clusters" / name).read_text()))["spec"]
    (job,) = (spec["template"]["spec"] if "template" in spec else spec)["replicatedJobs"]
    (container,) = job["template"]["spec"]["template"]["spec"]["containers"]
    assert container["securityContext"]["capabilities"]["add"] == ["IPC_LOCK"]
