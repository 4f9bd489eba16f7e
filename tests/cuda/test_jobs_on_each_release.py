"""The device path on each end of the supported range. `make test-versions` runs this file on the mock GPUs."""

import os
import sys
from pathlib import Path

import pytest
import torch

from holdfast.launcher.agent.ranks.device_probe import probe_gpu

from support import doctor as doctor_support
from support import gpu_jobs, jobs, warm
from support.gpu_jobs import assert_same, events, run, under_torchrun

pytestmark = [
    pytest.mark.slow("real jobs"),
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs the mock GPUs: run make test-versions"),
]
STEPS = ("--steps", "24")
"""The checks at the start of a process, which wait for the device, are over before the kill."""
KILL = "rank=1,step=21,at=backward"
FSDP2_PACKAGES = Path(sys.prefix, "fsdp2")
"""noxfile.py installs a newer Accelerate there if that of the environment has no FSDP2."""
doctor = doctor_support.doctor
uninterrupted = gpu_jobs.uninterrupted


def contexts(ended, ranks):
    return [ended.told(rank)["contexts"] for rank in range(ranks)]


def test_a_ddp_loop_keeps_its_bits_through_a_kill(uninterrupted, tmp_path):
    ended = run(tmp_path, 2, (), ("ddp", *STEPS), [KILL])
    assert events(ended, "rank_lost", "rank") == [1], ended.err
    assert events(ended, "recovery", "resume_step")[-1] >= 16, ended.err
    assert contexts(ended, 2) == [[0], [1]]
    assert_same(ended, uninterrupted("ddp", *STEPS))


def test_a_trainer_keeps_its_bits_through_a_kill_and_uses_nccl(uninterrupted, tmp_path):
    ended = run(tmp_path, 4, ("--zero", "1"), ("trainer", "--stages", "2", *STEPS), [KILL])
    assert events(ended, "rank_lost", "rank") == [1], ended.err
    assert events(ended, "recovery", "resume_step")[-1] >= 16, ended.err
    assert all(ended.told(rank)["communicators"] for rank in range(4))
    assert contexts(ended, 4) == [[0], [1], [2], [3]]
    assert_same(ended, uninterrupted("trainer", *STEPS))


def test_transformers_with_fsdp2_keeps_its_bits_through_a_kill(tmp_path, monkeypatch):
    script = gpu_jobs.SCRIPT.with_name("transformers_fsdp2.py")
    if FSDP2_PACKAGES.exists():
        monkeypatch.setenv("PYTHONPATH", str(FSDP2_PACKAGES), prepend=os.pathsep)
    monkeypatch.setenv(warm.MODULES, "transformers.trainer,transformers.models.llama.modeling_llama")
    monkeypatch.setenv("PYTORCH_NVML_BASED_CUDA_CHECK", "1")  # Some releases look for a GPU in those imports.
    monkeypatch.setenv("DS_ACCELERATOR", "cpu")  # transformers imports DeepSpeed, which would start Triton.
    monkeypatch.setenv("USE_HUB_KERNELS", "0")  # On a GPU, transformers would download compiled kernels.
    plain = under_torchrun(tmp_path / "plain", script)
    ended = jobs.job(tmp_path / "killed", 2, script, faults=["rank=1,step=7,at=commit"], options=("--protect",))
    assert ended.code == 0, ended.err
    assert events(ended, "rank_lost", "rank") == [1], ended.err
    assert events(ended, "recovery", "resume_step")[-1] > 0, ended.err
    assert_same(ended, plain)


def test_doctor_surveys_the_gpus_and_recovers_both_apis_on_them(doctor):
    """Unlike the other jobs, these start their own fork server, which must not initialize the driver."""
    checks = doctor("--nproc-per-node=2")
    assert not doctor_support.failures(checks)
    assert "from cuda:" in checks["copy rate"]["detail"]
    assert [checks[api]["status"] for api in ("Trainer", "protect()")] == ["pass", "pass"]


def test_a_sound_gpu_passes_its_check():
    assert probe_gpu(1) == ""
