"""`holdfast run --protect` with a program that starts other processes to train."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from support import stacks, warm
from support.jobs import DEADLINE_S
from support.variants import long_except

LONG = pytest.mark.skipif(not os.environ.get("HOLDFAST_LONG"), reason="set HOLDFAST_LONG")
PARENT = (str(stacks.SCRIPTS / "starts_torchrun.py"), "--out", "out")


def start(folder: Path, *arguments: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "holdfast.launcher.cli", "run", "--protect", *arguments]
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return warm.Popen(command, cwd=folder, env=stacks.environment(()), text=True, **streams)


def finish(job: subprocess.Popen[str], code: int = 0) -> str:
    try:
        output = job.communicate(timeout=DEADLINE_S)[0]
    finally:
        job.terminate()
    assert job.returncode == code, output
    return output


@pytest.mark.slow("the program runs twice, then its job")
@pytest.mark.parametrize("how", long_except([(), ("--as-function",)], ("--as-function",)), ids=["child", "function"])
def test_a_program_that_starts_torchrun_survives_a_kill_and_continues_after_its_job(
    how: tuple[str, ...], tmp_path: Path
) -> None:
    output = finish(start(tmp_path, *stacks.kills(8), *PARENT, *how))
    (events,) = tmp_path.glob("holdfast-runs/*/events.jsonl")
    recoveries = [one for one in map(json.loads, events.read_text().splitlines()) if one["event"] == "recovery"]
    assert [one["exact"] for one in recoveries] == [True], output
    assert (tmp_path / "afterwards").read_text() == "not a rank"
    original = stacks.original(stacks.Stack("", "", "own_loops.py", ()), tmp_path / "original")
    assert (tmp_path / "out" / "final.json").read_bytes() == original.files["final.json"]


@pytest.mark.slow("the child imports the framework, and then its job does")
@pytest.mark.parametrize(
    ("ranks", "varying"),
    [(1, "''"), *(pytest.param(*case, marks=pytest.mark.long) for case in [(2, "''"), (1, "os.getpid()")])],
)
def test_a_child_that_calls_a_trainer_becomes_the_job(ranks: int, varying: str, tmp_path: Path) -> None:
    """A command that varies between the program's runs is recognized only when it trains again."""
    stack = stacks.Stack("", "", "lightning_fit.py", stacks.LIGHTNING, ranks=ranks)
    (tmp_path / "parent.py").write_text(
        "import os, subprocess, sys\n"
        "os.environ.setdefault('WORLD_SIZE', '1')\n"
        f"out = 'out' + str({varying})\n"
        "subprocess.run([sys.executable, '-m', 'lightning_fit', '--out', out], check=True)\n"
        "os.rename(out, 'result')\n"
    )
    options = [f"--nproc-per-node={ranks}"] if ranks > 1 else []
    output = finish(start(tmp_path, *options, *stacks.kills(8, rank=0), "parent.py"))
    assert "recomputed with the same result" in output
    assert "has not fired" not in output
    original = stacks.original(stack, tmp_path / "original")
    assert (tmp_path / "result" / "final.json").read_bytes() == original.files["final.json"]


@LONG
@pytest.mark.slow("the program runs twice, then its job")
def test_a_stop_signal_reaches_the_programs_job_which_saves_its_state(tmp_path: Path) -> None:
    job = start(tmp_path, "--checkpoint-dir", "saved", *PARENT, "--steps", "1000000")
    assert job.stdout is not None
    assert any("step 20 of" in line for line in job.stdout)
    job.send_signal(signal.SIGTERM)
    assert "Traceback" not in finish(job, 75)
    assert list(tmp_path.glob("saved/trainer-2/step-*"))
    assert not (tmp_path / "afterwards").exists()


@LONG
@pytest.mark.parametrize("method", [pytest.param("spawn", marks=pytest.mark.long), "fork"])
def test_training_in_a_child_process_is_reported_at_its_first_step(method: str, tmp_path: Path) -> None:
    (tmp_path / "parent.py").write_text(
        "import torch\n"
        "def train(rank):\n"
        "    torch.optim.SGD(torch.nn.Linear(1, 1).parameters()).step()\n"
        "    print('first step done', flush=True)\n"
        "if __name__ == '__main__':\n"
        f"    torch.multiprocessing.start_processes(train, start_method={method!r})\n"
    )
    before, found, _ = finish(start(tmp_path, "parent.py")).partition("first step done")
    assert found
    assert before.count("which Holdfast did not start as a rank") == 1


def test_ranks_that_each_start_a_launcher_are_told_once_how_to_protect_it(tmp_path: Path) -> None:
    (tmp_path / "torchrun").write_text("print('launched')")
    (tmp_path / "parent.py").write_text("import subprocess, sys; subprocess.run([sys.executable, 'torchrun'])")
    output = finish(start(tmp_path, "--nproc-per-node", "2", "parent.py"))
    assert output.count("launched") == 2
    assert output.count("remove --nproc-per-node from holdfast run") == 1
