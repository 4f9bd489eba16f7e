"""A rank whose GPU fails moves to an unused GPU of its host."""

from pathlib import Path

import pytest
import torch

from support import jobs
from support.gpus import uuid_of
from support.protect_jobs import LONG

SCRIPT = Path(jobs.__file__).parent / "scripts" / "failing_device.py"
CASES = [("trainer", "broken"), *([("trainer", "flaky"), ("protect", "broken"), ("protect", "flaky")] if LONG else [])]


@pytest.mark.slow("two jobs and a probe, each of which imports torch")
@pytest.mark.parametrize(("api", "gpu"), CASES)
def test_a_rank_moves_to_a_free_gpu_and_the_result_is_identical(mock, tmp_path, monkeypatch, api, gpu):
    """A broken GPU fails the probe. A flaky one passes it, and is excluded because the error stays behind."""
    monkeypatch.setenv("CUDA_MOCK_GPUS", "3")
    arguments = (api, "--out", "out")
    unbroken = jobs.job(tmp_path / "unbroken", 2, SCRIPT, *arguments)
    faults = ["rank=1,step=4,at=commit,kind=device"] if gpu == "broken" else []
    arguments += ("--flaky", "1") if gpu == "flaky" else ()
    ended = jobs.job(tmp_path, 2, SCRIPT, *arguments, faults=faults, options=("--log-dir", "run"))
    assert ended.code == 0, ended.err
    assert "could not test the device" not in ended.err
    found = [(event["event"], event["device"]) for event in ended.events if event["event"].startswith("device_")]
    assert found == [("device_suspected", uuid_of(1))] * (gpu == "flaky") + [("device_excluded", uuid_of(1))], ended.err
    assert (tmp_path / "out" / "place-1").read_text() == "2"
    assert len(list((tmp_path / "run" / "bad-devices").iterdir())) == 1
    torch.testing.assert_close(ended.state(), unbroken.state(), rtol=0, atol=0)


@pytest.mark.slow("two jobs")
@pytest.mark.long
def test_a_rank_whose_abort_is_stuck_uses_up_no_restart(mock, tmp_path):
    arguments = ("trainer", "--out", "out")
    kill = {"faults": ["rank=1,step=4,at=commit"], "options": ("--max-restarts", "1")}
    ended = jobs.job(tmp_path, 2, SCRIPT, *arguments, "--stuck", "0", **kill)
    assert (ended.code, ended.started()) == (0, {0: 2, 1: 2}), ended.err
    unbroken = jobs.job(tmp_path / "unbroken", 2, SCRIPT, *arguments)
    torch.testing.assert_close(ended.state(), unbroken.state(), rtol=0, atol=0)
