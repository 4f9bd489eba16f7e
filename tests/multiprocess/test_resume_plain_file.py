"""A job continues a plain script's torch.save file as that script does, once the options have decided what is open."""

import runpy
import sys

import pytest
import torch

from support import jobs

SCRIPT = """
import copy, sys, torch
torch.manual_seed(0)
loader = torch.utils.data.DataLoader(torch.randn(16, 4), 4, shuffle=True)
model = torch.nn.Linear(4, 4)
average = copy.deepcopy(model).requires_grad_(False)
optimizer = torch.optim.AdamW(model.parameters())
epochs, batches = range, enumerate
if __name__ == "__main__":
    import holdfast
    run = holdfast.protect(model, optimizer, average=average)
    epochs, batches = run.epochs, run.batches
for epoch in epochs(4):
    optimizer.param_groups[0]["lr"] = 0.1 / (1 + epoch)
    for step, batch in batches(loader):
        model(batch).square().mean().backward()
        if step % 2:
            optimizer.step()
            optimizer.zero_grad()
    average.weight.lerp_(model.weight.detach(), 0.5)
    saved = {"a": average.state_dict(), "b": model.state_dict(), "optimizer": optimizer.state_dict()}
    torch.save({**saved, "epoch": epoch, "rng": torch.get_rng_state()}, f"{__name__}-{epoch}.pt")
"""


@pytest.mark.slow("two jobs")
def test_accumulation_is_refused_and_the_options_continue_it_exactly(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(SCRIPT)
    runpy.run_path("train.py", run_name="plain")
    command = [sys.executable, "-m", "holdfast.launcher.cli", "run", "--standalone", "--checkpoint-dir", "saved"]
    command += ["--resume", "plain-1.pt", "--resume-map", "average=a"]
    refused = jobs.execute(tmp_path, [*command, "train.py"])
    assert refused.code == 2, refused
    assert "AdamW does not step once in each step" in refused.err
    resumed = jobs.execute(tmp_path, [*command, "--resume-step", "8", "train.py"])
    assert resumed.code == 0, resumed
    assert "the step comes from --resume-step" in resumed.err
    expected, found = (torch.load(f"{name}-3.pt") for name in ("plain", "__main__"))
    torch.testing.assert_close((found["a"], found["b"]), (expected["a"], expected["b"]), rtol=0, atol=0)
