"""A job recovers exactly and saves its checkpoint on a machine that refuses everything optional."""

import os
import sys
from pathlib import Path

import torch

from holdfast.ckpt.universal.tools.verify import verify

from support.jobs import execute, reference

TESTS = Path(__file__).resolve().parents[1]
SCRIPT = TESTS / "support/scripts/savejob.py"
SITE = f"""
import errno, os, runpy, sys
seccomp = runpy.run_path({str(TESTS / "support/seccomp.py")!r})
seccomp["refuse"](seccomp["OPTIONAL"], errno.EPERM)
def like_a_bucket(event, arguments):
    if event == "os.rename" and os.path.isdir(arguments[0]) and "/bucket/" in os.fsdecode(arguments[0]):
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))
sys.addaudithook(like_a_bucket)
"""


def test_a_killed_rank_changes_no_bit_when_all_optional_calls_are_refused(tmp_path: Path) -> None:
    unbroken = reference(tmp_path / "reference", SCRIPT)
    (tmp_path / "sitecustomize.py").write_text(SITE)
    (tmp_path / "holdfast-runs").touch()
    path = os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")]))
    bucket = tmp_path / "bucket"
    # Through `env` it starts as a new process, which runs sitecustomize, instead of as a fork of a warm image.
    command = ["env", sys.executable, "-m", "holdfast.launcher.cli", "run", "--nproc-per-node", "2"]
    command += ["--events", "events.jsonl", "--faults", "rank=1,step=14,kind=kill", "--checkpoint-dir", str(bucket)]
    command += ["--checkpoint-every", "10", "--checkpoint-keep", "1"]
    command += [str(SCRIPT), "--await-saved", str(bucket), "--out", str(tmp_path / "out")]
    run = execute(tmp_path, command, env={"PYTHONPATH": path, "XDG_RUNTIME_DIR": str(tmp_path / "no/such")})
    assert run.code == 0, run.err
    assert "sitecustomize" not in run.err, "Python only prints an error in that file"
    assert run.err.count("warning: cannot create") == run.err.count("warning: cannot write") == 1, run.err
    assert run.started() == {0: 1, 1: 2}
    assert run.told() == unbroken.told()
    torch.testing.assert_close(run.state(), unbroken.state(), rtol=0, atol=0)
    assert sorted(os.listdir(bucket)) == [".holdfast-experiment.json", "latest", "step-00000030"]
    assert verify(bucket / "step-00000030") == []
