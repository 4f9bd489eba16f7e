"""What the scripts of histories.py have in common: their settings, their record, and the wait for a signal."""

import hashlib
import json
import os
import time
from pathlib import Path
from types import SimpleNamespace

import torch

settings = SimpleNamespace(**{"more_callbacks": False, "frozen": False} | json.loads(os.environ["HISTORY"]))
IS_FIRST_RANK = os.environ.get("RANK", "0") == "0"
BATCH = 4 // settings.ranks
LAST_STEP = 6
"""Of a launch that does not finish."""


def network():
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Dropout(0.2), torch.nn.Linear(4, 4))
    net[0].requires_grad_(not settings.frozen)
    return net


def rows():
    return torch.randn(16, 4, generator=torch.Generator().manual_seed(1))


def step_begins(step, has_noticed=lambda: False):
    """Wait for the test's signal. A framework with its own handler then completes the step."""
    if step == LAST_STEP + 1 and settings.ending.startswith("SIG"):
        time.sleep(0.5)  # The copy of the last step ends meanwhile.
        Path("waiting").write_text(str(os.getpid()))
        while not has_noticed():
            time.sleep(0.05)


def record(step, rate, **more):
    if IS_FIRST_RANK:
        with open("steps.jsonl", "a") as file:
            print(json.dumps({"step": step, "rate": float(rate), **more}), file=file)


def should_stop(steps_in_launch):
    return settings.ending == "callback" and steps_in_launch >= LAST_STEP


def finish(tensors):
    if IS_FIRST_RANK:
        Path("weights").write_text(
            hashlib.sha256(b"".join(t.detach().cpu().numpy().tobytes() for t in tensors)).hexdigest()
        )
