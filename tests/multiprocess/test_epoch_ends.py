"""An epoch may have its own loader, and the code after it may use variables that only the loop's body sets."""

import pytest

from support import jobs

SCRIPT = """
import json, os, random, sys, time, holdfast, torch

class Shuffling:
    def __init__(self): self.order = list(range(22))
    def __len__(self): return len(self.order)
    def __iter__(self):
        random.Random(0).shuffle(self.order)
        return iter(self.order)

class Stream:
    def __init__(self, loader): self.loader = loader
    def __iter__(self): return iter(self.loader)

def fails(place):
    if not run or place not in sys.argv or os.path.exists(f"{place}-{os.environ['RANK']}"):
        return False
    open(f"{place}-{os.environ['RANK']}", "w").close()
    return True

def kill_coordinator():
    events = map(json.loads, open("events.jsonl"))
    os.kill(next(event["pid"] for event in events if event["event"] == "coordinator_started"), 9)

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.Adam(model.parameters())
data = torch.randn(22, 4)
shared = Shuffling()
best = kept = began = 1e9
if "accelerate" in sys.argv:
    import accelerate, holdfast.accelerate
    accelerator = accelerate.Accelerator(cpu=True)
    _, optimizer, prepared = accelerator.prepare(model, optimizer, torch.utils.data.DataLoader(data, 2))
    run = holdfast.accelerate.protect(accelerator) if "HOLDFAST_JOB" in os.environ else None
else:
    run = holdfast.protect(model, optimizer) if "HOLDFAST_JOB" in os.environ else None
for epoch in run.epochs(3) if run else range(3):
    loader = torch.utils.data.DataLoader(data, 2, sampler=shared if "shared" in sys.argv else Shuffling())
    loader = Stream(loader) if "stream" in sys.argv else loader
    loader = prepared if "accelerate" in sys.argv else loader
    batches = run.batches(loader) if run else enumerate(loader)
    assert not run or "stream" in sys.argv or len(batches) == len(loader)
    loss = None
    for step, x in batches:
        loss = model(x + torch.rand(4)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if fails(f"step-{step + 1}"):
            os.kill(os.getpid(), 9)
    if fails(f"validation-{epoch}"):
        if "coordinator" in sys.argv:
            kill_coordinator()
        os.kill(os.getpid(), 9)
    if loss is not None:
        model.weight.data.mul_(1 - loss.item() / 100)
    best = min(best, loss.item())
    began = time.time()
    if run:
        kept = run.memory['kept'] = 2 * best
print(best, model.weight.tolist())
"""
BEFORE_THE_END_IS_SEEN = ["rank=0,step=23,at=user,kind=raise"]
"""The exit completes the snapshot of the second epoch's last step, before the loop has asked for another batch."""
LONG = pytest.mark.long


@pytest.mark.parametrize(
    ("arguments", "every", "faults"),
    [
        ("new validation-2", "auto", BEFORE_THE_END_IS_SEEN),
        # To verify step 23, a recovery would like to resume from the epoch's end before it.
        ("shared validation-1 step-24", "1", []),
        pytest.param("new validation-1 validation-2", "auto", [], marks=LONG),
        pytest.param("shared validation-1 validation-2", "1", [], marks=LONG),
        pytest.param("stream validation-2", "1", BEFORE_THE_END_IS_SEEN, marks=LONG),
        pytest.param("accelerate", "auto", BEFORE_THE_END_IS_SEEN, marks=LONG),
        pytest.param("new coordinator validation-1", "auto", [], marks=LONG),
    ],
)
def test_failures_around_an_epochs_end_leave_the_weights_of_plain_pytorch(tmp_path, arguments, every, faults):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    words = arguments.split()
    ended = jobs.job(tmp_path / "killed", 1, script, *words, faults=faults, options=("--snapshot-every", every))
    assert (ended.code, ended.started()) == (0, {0: 1 + len(faults) + arguments.count("-")}), ended.err
    assert "training has changed" not in ended.err
    assert ended.out == jobs.reference(tmp_path / "unbroken", script, *words).out != ""
