"""protect(checkpoint_dir=...) under another launcher, or none: exit code 0 means that the last step is on disk."""

import sys
from pathlib import Path

import pytest

from support import jobs

SCRIPT = """
import atexit, os, sys, torch, holdfast
atexit.register(print, "the script's own exit handler")
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for _ in holdfast.protect(model, optimizer, checkpoint_dir="ck").steps(until=3):
    model(torch.ones(4)).sum().backward()
    optimizer.step()
if sys.argv[1] == "True":
    os.rename("ck", "moved")
    open("ck", "w").close()
"""


@pytest.mark.parametrize("broken", [False, True])
def test_the_exit_code_says_whether_the_last_checkpoint_was_written(broken: bool, tmp_path: Path) -> None:
    ended = jobs.execute(tmp_path, [sys.executable, "-c", SCRIPT, str(broken)])
    assert (ended.code, ended.out) == (int(broken), "the script's own exit handler\n"), ended.err
    assert (tmp_path / "ck/step-00000003/COMMIT").exists() != broken
    assert ("the last checkpoint was not written" in ended.err) == broken
