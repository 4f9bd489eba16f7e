"""An epoch may have its own loader, and the code after it may use variables that only the loop's body sets."""

import pytest

from support import jobs

SCRIPT = """
import os, random, sys, time, holdfast, torch

class Shuffling:
    def __init__(self): self.order = list(range(22))
    def __len__(self): return len(self.order)
    def __iter__(self):
        random.Random(0).shuffle(self.order)
        return iter(self.order)

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.Adam(model.parameters())
data = torch.randn(22, 4)
shared = Shuffling()
best = kept = began = 1e9
run = holdfast.protect(model, optimizer) if "HOLDFAST_JOB" in os.environ else None
for epoch in run.epochs(3) if run else range(3):
    loader = torch.utils.data.DataLoader(data, 2, sampler=shared if "shared" in sys.argv else Shuffling())
    batches = run.batches(loader) if run else enumerate(loader)
    assert not run or len(batches) == len(loader)
    loss = None
    for _, x in batches:
        loss = model(x + torch.rand(4)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    if epoch and run and not os.path.exists(f"killed-{epoch}"):
        open(f"killed-{epoch}", "w").close()
        time.sleep(1)  # The validation. The notice of the epoch's end is sent meanwhile, and has no reply to wait for.
        os.kill(os.getpid(), 9)
    if loss is not None:
        model.weight.data.mul_(1 - loss.item() / 100)
    best = min(best, loss.item())
    began = time.time()
    if run:
        kept = run.memory['kept'] = 2 * best
print(model.weight.tolist())
"""


@pytest.mark.parametrize(("sampler", "every"), [("new", "auto"), ("shared", "1")])
def test_kills_during_validation_leave_the_weights_of_plain_pytorch(tmp_path, sampler, every):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    ended = jobs.job(tmp_path / "killed", 1, script, sampler, options=("--snapshot-every", every))
    assert (ended.code, ended.started()) == (0, {0: 3}), ended.err
    assert ended.err.count("training has changed") == ended.err.count("training has changed best, which") == 1
    assert ended.out == jobs.reference(tmp_path / "unbroken", script, sampler).out != ""
