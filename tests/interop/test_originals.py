"""A protected script ends with the same weights as the script without Holdfast, even if it is killed during the run."""

import importlib.util
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast.runtime.protect.state.differences import HEADLINE

FIXTURE = Path(__file__).parent / "fixtures" / "original_and_protected.py"


@pytest.mark.slow("a job that imports the framework")
@pytest.mark.parametrize(
    ("loop", "ranks", "workers"),
    [
        ("accelerate", 1, 0),
        ("lightning", 1, 0),
        pytest.param("transformers", 1, 0, marks=pytest.mark.long),
        pytest.param("plain", 1, 2, marks=pytest.mark.long),
        pytest.param("accelerate", 2, 2, marks=pytest.mark.long),
        pytest.param("lightning", 1, 2, marks=pytest.mark.long),
        pytest.param("lightning", 2, 0, marks=pytest.mark.long),
        pytest.param("transformers", 2, 2, marks=pytest.mark.long),
    ],
)
def test_a_protected_run_with_kills_ends_as_the_original(loop, ranks, workers, tmp_path):
    if loop != "plain" and importlib.util.find_spec(loop) is None:
        pytest.skip(f"{loop} is not installed: make test-interop")
    steps = (2, 6, 12) if loop == "plain" else (2, 4, 8)  # In the first epoch, as the second begins, and in the third.
    faults = ";".join(f"rank={ranks - 1},step={step},at=commit,kind=kill" for step in steps)
    command = [sys.executable, "-m", "holdfast.launcher.cli", "run", "--nproc-per-node", str(ranks), "--faults", faults]
    command += ["--events", str(events := tmp_path / "events.jsonl"), str(FIXTURE), loop, str(workers), str(tmp_path)]
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONSAFEPATH": "1"}
    ended = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, timeout=600, env=environment)
    output = ended.stdout + ended.stderr
    assert ended.returncode == 0, output
    for rank in range(ranks):
        assert (tmp_path / f"protected-{rank}.json").read_text() == (tmp_path / f"original-{rank}.json").read_text()
    assert [json.loads(line)["event"] for line in events.read_text().splitlines()].count("recovery") == 3, output
    for unwanted in (HEADLINE, "not exact", "differs", "was not given", "no snapshot has", "reset to step"):
        assert unwanted not in output, output


FORGETFUL = """
import torch, holdfast.accelerate
from accelerate import Accelerator

accelerator = Accelerator(cpu=True)
model = holdfast.build(lambda: torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2)
data = torch.utils.data.TensorDataset(torch.arange(6.0).view(3, 2))
data.set_epoch = lambda epoch: None
loader = torch.utils.data.DataLoader(data, num_workers=1, persistent_workers=True, multiprocessing_context="fork")
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
run = holdfast.accelerate.protect(accelerator)
for step, (x,) in run.batches(loader, until=5):
    print(step, run.epoch, run.batch, int(x[0, 0]))
    accelerator.backward(model(x).sum())
    optimizer.step()
    scheduler.step()
    if step == 1:
        run.commit(0.5)
"""


@pytest.mark.slow("imports Accelerate")
def test_accelerate_names_a_forgotten_scheduler_and_one_line_has_all_reasons_for_a_difference():
    if importlib.util.find_spec("accelerate") is None:
        pytest.skip("accelerate is not installed: make test-interop")
    ended = subprocess.run([sys.executable, "-c", FORGETFUL], capture_output=True, text=True, timeout=600)
    assert ended.stdout.splitlines() == ["0 0 0 0", "1 0 1 2", "2 0 2 4", "3 1 0 0", "4 1 1 2"], ended.stderr
    assert "protect() was not given StepLR:" in ended.stderr
    (line,) = [line for line in ended.stderr.splitlines() if HEADLINE in line]
    assert "holdfast.build()" in line
    assert "set_epoch() of TensorDataset" in line


THREE_RANKS = """
import torch, holdfast.accelerate
from accelerate import Accelerator

torch.manual_seed(0)
accelerator = Accelerator(cpu=True)
model = torch.nn.Sequential(torch.nn.Linear(16, 50), torch.nn.Linear(50, 31), torch.nn.Linear(31, 16))
loader = torch.utils.data.DataLoader(torch.randn(600, 16), batch_size=4)
model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), 1e-2), loader)
run = holdfast.accelerate.protect(accelerator)
for step, x in run.batches(loader, until=12):
    accelerator.backward((model(x) - x).square().mean())
    optimizer.step()
    optimizer.zero_grad()
"""


@pytest.mark.long
@pytest.mark.slow("imports Accelerate")
def test_three_ranks_of_accelerate_add_their_gradients_in_the_same_order_after_a_kill(tmp_path):
    if importlib.util.find_spec("accelerate") is None:
        pytest.skip("accelerate is not installed: make test-interop")
    (script := tmp_path / "train.py").write_text(THREE_RANKS)
    command = [sys.executable, "-m", "holdfast.launcher.cli", "run", "--nproc-per-node", "3"]
    command += ["--faults", "rank=1,step=7", str(script)]
    ended = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, timeout=600)
    output = ended.stdout + ended.stderr
    assert ended.returncode == 0, output
    assert "recomputed with the same result" in output
    assert "NOT exact" not in output
