"""DeepSpeed's own streams and collectives under protect()."""

import importlib.util

import pytest

from support import jobs
from support.gpu_jobs import SCRIPT, assert_same, events, under_torchrun
from support.gpus import require_gpus


@pytest.mark.long
@pytest.mark.slow("two jobs that import DeepSpeed")
@pytest.mark.skipif(importlib.util.find_spec("deepspeed") is None, reason="needs DeepSpeed")
def test_zero_3_survives_a_late_kill_with_torchruns_weights(tmp_path, monkeypatch):
    require_gpus(2, "the script takes a GPU for each rank")
    monkeypatch.setenv("DS_IGNORE_CUDA_DETECTION", "1")  # It would look for nvcc.
    script = SCRIPT.with_name("zero3_on_gpus.py")
    plain = under_torchrun(tmp_path / "plain", script)
    killed = jobs.job(tmp_path / "killed", 2, script, faults=["rank=1,step=20,at=commit"])
    assert killed.code == 0, killed.err
    assert [step > 16 for step in events(killed, "recovery", "resume_step")] == [True], killed.err
    assert_same(killed, plain)
