"""The code after an epoch may use variables that only the loop's body sets."""

from support import jobs

SCRIPT = """
import os, holdfast, torch

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.Adam(model.parameters())
loader = torch.utils.data.DataLoader(torch.randn(20, 4), batch_size=2)
run = holdfast.protect(model, optimizer)
for epoch in run.epochs(3):
    batches = run.batches(loader)
    for step, x in batches:
        loss = model(x).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    if epoch and "HOLDFAST_JOB" in os.environ and not os.path.exists(f"killed-{epoch}"):
        open(f"killed-{epoch}", "w").close()
        os.kill(os.getpid(), 9)
    logged = loss.item() / len(batches)
print(logged, model.weight.tolist())
"""


def test_kills_during_validation_leave_the_weights_of_an_unbroken_run(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    ended = jobs.job(tmp_path / "killed", 1, script, options=("--snapshot-every", "auto"))
    assert ended.code == 0, ended.err
    assert len(list(ended.folder.glob("killed-*"))) == 2
    assert ended.out == jobs.reference(tmp_path / "unbroken", script).out != ""
