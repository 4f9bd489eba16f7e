"""Loader workers of Python's default start method, which imports the script again, recover like forked ones."""

import sys

import pytest

from support import jobs

pytestmark = pytest.mark.slow("each worker imports torch")
SCRIPT = """
import sys
from pathlib import Path

import torch


class Noisy(torch.utils.data.Dataset):
    def __init__(self):
        self.reads = 0

    def __len__(self):
        return 12

    def __getitem__(self, index):
        self.reads += 1
        return torch.rand(4) + index + self.reads


if __name__ == "__main__":
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.Adam(model.parameters(), 0.1)
    loader = torch.utils.data.DataLoader(Noisy(), 2, shuffle=True, num_workers=1, persistent_workers=True)
    epochs = range
    batches = enumerate
    if sys.argv[1] == "protected":
        import holdfast

        run = holdfast.protect(model, optimizer)
        epochs = run.epochs
        batches = run.batches
    for epoch in epochs(2):
        for _, x in batches(loader):
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
    Path("result").write_text(f"{torch.multiprocessing.get_start_method()} {model.weight.tolist()}")
"""


def test_a_kill_in_the_second_epoch_leaves_the_plain_result(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    assert jobs.execute(tmp_path / "plain", [sys.executable, str(script), "plain"]).code == 0
    ended = jobs.job(tmp_path, 1, script, "protected", faults=["rank=0,step=9,at=commit"])
    assert (ended.code, "recovered in" in ended.err) == (0, True), ended.err
    result = (tmp_path / "result").read_text()
    assert result.startswith("forkserver")
    assert result == (tmp_path / "plain/result").read_text(), ended.err
