"""A checkpoint that the script has saved in steps that a recovery has undone does not replace Holdfast's."""

import sys

import pytest

from support import jobs

pytestmark = pytest.mark.slow("real jobs")
SCRIPT = """
import os, signal, sys, time
from pathlib import Path

import holdfast
import torch

torch.manual_seed(0)
net = torch.nn.Sequential(torch.nn.Dropout(0.5), torch.nn.Linear(4, 1))
optimizer = torch.optim.Adam(net.parameters(), 0.1)
if Path("own.pt").exists():  # It lacks the generator.
    for kept, state in zip((net, optimizer), torch.load("own.pt")):
        kept.load_state_dict(state)
run = holdfast.protect(net, optimizer)
for step in run.steps(24):
    if sys.argv[1] == "stop" and run.step == 12 and Path("own.pt").exists():
        os.kill(os.getppid(), signal.SIGTERM)
        time.sleep(1)
    optimizer.zero_grad()
    net(torch.ones(8, 4)).square().mean().backward()
    optimizer.step()
    if run.step == 16:
        torch.save((net.state_dict(), optimizer.state_dict()), "own.pt")
Path("result").write_text(str(net[1].weight.tolist()))
"""


def test_a_stop_during_the_repeated_steps_continues_exactly(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    assert jobs.execute(tmp_path / "plain", [sys.executable, str(script), "all"]).code == 0
    options = ("--checkpoint-dir=saved", "--resume=latest", "--snapshot-every=10")
    stopped = jobs.job(tmp_path, 1, script, "stop", options=(*options, "--faults=rank=0,step=19,at=commit"))
    assert not (tmp_path / "result").exists(), stopped.err
    ended = jobs.job(tmp_path, 1, script, "all", options=options)
    assert (tmp_path / "result").read_text() == (tmp_path / "plain/result").read_text(), stopped.err + ended.err
