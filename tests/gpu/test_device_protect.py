"""protect() in scripts that choose their own devices."""

import json
import sys
from pathlib import Path

import pytest

from support import jobs, right_jobs
from support.gpus import gpu_of

SCRIPT = Path(jobs.__file__).parent / "scripts" / "prefetching.py"

GRAPH = """
import torch, holdfast
torch.use_deterministic_algorithms(True)
model = torch.nn.Linear(2, 2).to("cuda")
run = holdfast.protect(model, torch.optim.SGD(model.parameters()))
for step in run.steps(330):
    if step < 110:
        run.wait_for_copy()
    if step == 110:
        run._implementation.notify("no more waits")
"""


def printed(ended):
    assert ended.code == 0, ended.err
    return json.loads(ended.out[ended.out.index("{") :].splitlines()[0])


def prefetch(folder, fault):
    """A job with this fault, which has ended like plain Python. With three GPUs, it avoids the current one."""
    gpus = gpu_of(2), gpu_of(1)
    devices = [f"cuda:{gpu}" for gpu in gpus]
    plain = jobs.execute(folder / "plain", [sys.executable, str(SCRIPT), *devices])
    ended = jobs.job(folder / "broken", 1, SCRIPT, *devices, faults=[fault])
    observed = {"contexts": sorted(set(gpus)), "current": 0, "source": "memory"}
    assert printed(ended) == {"state": printed(plain)["state"], **observed}
    return ended


def test_the_prefetch_example_survives_a_kill_on_two_gpus_that_are_not_current(tmp_path):
    killed = prefetch(tmp_path, "rank=0,step=4,at=commit")
    assert killed.started() == {0: 2}
    assert (killed.out + killed.err).count("deterministic algorithms are off") == 1
    assert all(name in killed.err for name in ("FLASH_ATTENTION_DETERMINISTIC=1", "fill_uninitialized_memory = False"))


def test_a_cpu_script_on_a_gpu_host_gets_no_context(tmp_path):
    ended = jobs.execute(tmp_path, [sys.executable, str(SCRIPT), "cpu", "cpu"])
    assert printed(ended)["contexts"] == []
    assert "deterministic" not in ended.err


def test_steps_without_an_optimizer_hook_or_a_wait_get_one_warning(tmp_path):
    ended = jobs.execute(tmp_path, [sys.executable, "-c", GRAPH])
    assert ended.code == 0, ended.err
    assert [part.count("call run.wait_for_copy()") for part in ended.err.split("no more waits")] == [0, 1]
    assert "deterministic" not in ended.err


def test_a_nan_on_a_gpu_is_found_before_its_snapshot_and_the_step_is_redone(tmp_path):
    broken = prefetch(tmp_path, "rank=0,step=4,at=exchange,kind=nan")
    assert "so the fault was transient" in broken.out + broken.err


NOISY = """
import os, sys, torch, holdfast
torch.manual_seed(0)
model = torch.nn.Linear(16, 16).cuda()
model.weight.register_hook(lambda gradient: gradient * (1 + int.from_bytes(os.urandom(2)) * 1e-7))
optimizer = torch.optim.AdamW(model.parameters())
for step in holdfast.protect(model, optimizer).steps(until=24):
    forgets = int(os.environ["HOLDFAST_INCARNATION"]) >= 2
    loss = model(torch.randn(4, 16, device="cuda")).square().mean() * (0.5 if forgets else 1)
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    loss.item()
"""


def test_with_nondeterministic_kernels_a_right_recovery_continues_and_a_wrong_one_stops(tmp_path):
    (tmp_path / "noisy.py").write_text(NOISY)
    ended = jobs.job(tmp_path, 1, tmp_path / "noisy.py", faults=["rank=0,step=10", "rank=0,step=20"])
    (right,) = [event for event in ended.events if event["event"] == "recovery"]
    assert (right["outcome"], right["unrepeatable"]) == ("restored", ["optimizer state", "weights"]), ended.err
    assert ended.err.count("as nondeterministic kernels explain") == 1
    assert ended.code == 1, ended.err
    assert "(rank 0: sums of gradients); likely cause" in ended.errors[0]


@pytest.mark.long
@pytest.mark.parametrize("every", ["1", "3", "auto"])
@pytest.mark.parametrize("noise", ["kernels", "augmentation"])
def test_noise_stops_no_job(tmp_path, noise, every):
    right_jobs.assert_no_stop(tmp_path, noise, every=every, kills=10, device="cuda")
