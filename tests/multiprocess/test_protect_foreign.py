"""protect() scripts under external launchers: dead ranks do not affect the result, and jobs leave nothing behind."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch

from holdfast.proto.rank_options import RankOptions

from support import jobs, warm
from support.hosts import wait_for
from support.jobs import DEADLINE_S
from support.protect_jobs import LONG, SCRIPTS, different, seeded
from support.variants import long_except

STEPS, RANKS = 66, 2
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(RANKS)]
ENVIRONMENT = {**os.environ, "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
"""Without it torch's restarts of any script fail now and then (pytorch issue 135712)."""
ENVIRONMENT[warm.RANKS] = "0" if LONG else "6"


def script(folder: Path, steps: int = STEPS) -> list[str]:
    return [str(SCRIPTS / "ddpjob.py"), "--steps", str(steps), "--out", str(folder / "out")]


@contextmanager
def started(folder: Path, command: list[str], **environment: str) -> Iterator[subprocess.Popen[str]]:
    """Start a launcher, and afterwards kill everything that it started."""
    with (folder / "output").open("a") as output:
        process = warm.Popen(
            command,
            env={**ENVIRONMENT, **environment},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            text=True,
        )
    try:
        yield process
    finally:
        process.terminate()
        process.wait(60)


def ended(folder: Path) -> tuple[list[Any], list[Any]]:
    """The ranks' final state, and what they saw during the run."""
    states = [torch.load(folder / "out" / f"state{rank}.pt", weights_only=False) for rank in range(RANKS)]
    seen = [json.loads((folder / "out" / f"seen{rank}.json").read_text()) for rank in range(RANKS)]
    return states, [{**one, "place": None} for one in seen]


@pytest.fixture(scope="module")
def unbroken(tmp_path_factory: pytest.TempPathFactory) -> tuple[list[Any], list[Any]]:
    folder = tmp_path_factory.mktemp("unbroken")
    with started(folder, [*TORCHRUN, *script(folder)]) as process:
        assert process.wait(DEADLINE_S) == 0, (folder / "output").read_text()
    assert (
        "the state of this process is not protected" in (folder / "output").read_text()
    )  # because no launcher would restart them
    return ended(folder)


@pytest.mark.slow("torchrun starts all ranks again after each failure, and each of them imports torch")
@pytest.mark.parametrize("seed", range(3 if LONG else 1))
def test_ranks_that_die_under_torchrun_leave_no_trace(
    unbroken: tuple[list[Any], list[Any]], tmp_path: Path, seed: int
) -> None:
    faults = seeded(seed, RANKS, ("kill", "raise", "oom"))[:: 1 if LONG else 5]
    command = [*TORCHRUN, "--max-restarts", str(2 * len(faults)), *script(tmp_path)]
    with started(tmp_path, command, **RankOptions(faults=";".join(faults)).environment()) as process:
        code = process.wait(DEADLINE_S + 60 * len(faults))
    output = (tmp_path / "output").read_text()
    assert code == 0, output
    states, seen = ended(tmp_path)
    assert different(unbroken[0], states) == [], output
    assert seen == unbroken[1]
    resumed = [int(line.rpartition(" ")[2]) for line in output.splitlines() if "all ranks resume after step" in line]
    assert len(resumed) == len(faults)
    steps = [int(fault.split(",")[1].removeprefix("step=")) for fault in faults]
    assert all(step - after <= 3 for step, after in zip(steps, resumed, strict=True)), (faults, resumed)


@pytest.mark.long
@pytest.mark.slow("torchrun starts all ranks twice")
def test_a_survivor_under_torchrun_snapshots_the_last_step_just_in_time(
    unbroken: tuple[list[Any], list[Any]], tmp_path: Path
) -> None:
    command = [*TORCHRUN, "--max-restarts", "2", *script(tmp_path), "--every", "auto"]
    with started(tmp_path, command, **RankOptions(faults="rank=1,step=45,at=backward").environment()) as process:
        code = process.wait(DEADLINE_S)
    output = (tmp_path / "output").read_text()
    assert code == 0, output
    assert different(unbroken[0], ended(tmp_path)[0]) == [], output
    assert "all ranks resume after step 45" in output


@pytest.mark.slow("a stock torchrun starts the job")
def test_nothing_is_left_of_a_job_whose_launcher_is_killed(tmp_path: Path) -> None:
    command = [*TORCHRUN, "--max-restarts", "1", *script(tmp_path, steps=1_000_000)]
    with started(tmp_path, command, **{warm.RANKS: "0"}) as process:
        torchrun, deadline = psutil.Process(process.pid), time.monotonic() + DEADLINE_S
        while "if a process dies" not in (tmp_path / "output").read_text():
            assert process.poll() is None, (tmp_path / "output").read_text()
            assert time.monotonic() < deadline
            with pytest.raises(subprocess.TimeoutExpired):
                process.wait(0.1)
        left = torchrun.children(recursive=True)
        assert sum("--life-pid" in one.cmdline() for one in left) == 1
        assert len(left) == RANKS + 1
        process.send_signal(signal.SIGKILL)
        _, alive = psutil.wait_procs(left, timeout=DEADLINE_S)
        for one in alive:
            one.kill()
    assert alive == []


@pytest.mark.long
@pytest.mark.slow("ranks that import torch are started twice")
def test_srun_tasks_that_restart_themselves_resume(
    unbroken: tuple[list[Any], list[Any]], tmp_path: Path, free_port: Callable[[], int]
) -> None:
    again = f"until {sys.executable} {' '.join(script(tmp_path))}; do :; done"
    tasks = [f"(export SLURM_STEP_ID=0 RANK={rank}; {again}) &" for rank in range(RANKS)]
    group = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": str(RANKS)}
    fault = "rank=1,step=20,at=backward,kind=kill"
    with started(
        tmp_path, ["sh", "-c", " ".join([*tasks, "wait"])], **RankOptions(faults=fault).environment(), **group
    ) as process:
        assert process.wait(DEADLINE_S) == 0
    states, seen = ended(tmp_path)
    assert different(unbroken[0], states) == []
    assert seen == unbroken[1]
    assert "all ranks resume after step" in (tmp_path / "output").read_text()


def saved(folder: Path) -> list[int]:
    return sorted(int(path.parent.name.removeprefix("step-")) for path in folder.glob("step-*/COMMIT"))


@pytest.mark.slow("torchrun's ranks import torch, twice")
@pytest.mark.parametrize(
    "launcher", long_except(["holdfast run", "two hosts' torchrun", *["torchrun"] * LONG], "two hosts' torchrun")
)
def test_a_script_with_a_checkpoint_dir_saves_on_sigterm_and_resumes(
    unbroken: tuple[list[Any], list[Any]], tmp_path: Path, launcher: str, free_port: Callable[[], int]
) -> None:
    def commands(*more: str) -> list[list[str]]:
        hosts = [*TORCHRUN[:3], "--nnodes", "2", "--master-port", str(free_port()), "--node-rank"]
        ours = [sys.executable, "-m", "holdfast.launcher.cli", "run", "--log-dir", str(tmp_path), *TORCHRUN[-2:]]
        starts = {"torchrun": [TORCHRUN], "holdfast run": [ours]}.get(launcher, [[*hosts, "0"], [*hosts, "1"]])
        return [[*start, *script(tmp_path), "--saves", str(tmp_path / "saved"), *more] for start in starts]

    def told(rank: int) -> list[str]:
        return [word for path in tmp_path.glob(f"out/told{rank}") for word in path.read_text().split()]

    with ExitStack() as stack:
        launchers = [stack.enter_context(started(tmp_path, one)) for one in commands("--stay", "backward:25")]
        wait_for(lambda: "stays" in told(0) and "25" in told(1), DEADLINE_S, "step 25")
        roots = [psutil.Process(one.pid) for one in launchers]
        for process in [one for root in roots for one in (*root.children(recursive=True), root)]:
            with suppress(psutil.NoSuchProcess):
                process.terminate()
        for one in launchers:
            one.wait(DEADLINE_S)
    assert saved(tmp_path / "saved") == [25], (tmp_path / "output").read_text()
    with ExitStack() as stack:
        slowly = commands("--until", str(tmp_path / "saved" / "step-00000040"))
        codes = [one.wait(DEADLINE_S) for one in [stack.enter_context(started(tmp_path, one)) for one in slowly]]
    assert (set(codes), told(0)[0]) == ({0}, "25"), (tmp_path / "output").read_text()
    assert saved(tmp_path / "saved") == [25, 40, STEPS]
    states, seen = ended(tmp_path)
    assert different(unbroken[0], states) == []
    assert seen == unbroken[1]


ALONE = """
import os, sys, torch, holdfast
model = torch.nn.Linear(2, 1)
run = holdfast.protect(model, checkpoint_dir=sys.argv[1])
print(run.source, run.step)
for step in run.steps(until=run.step + 3):
    pass
"""


def test_a_script_without_a_launcher_saves_and_resumes(tmp_path: Path) -> None:
    (tmp_path / "alone.py").write_text(ALONE)
    runs = [jobs.execute(tmp_path, [sys.executable, "alone.py", folder]) for folder in ("saved", "saved", "alone.py")]
    assert [one.out for one in runs] == ["fresh 0\n", "disk 3\n", ""], runs
    assert saved(tmp_path / "saved") == [3, 6]
    assert f"resuming from step 3 in {tmp_path / 'saved'}" in runs[1].err
    assert "alone.py cannot be written: File exists" in runs[2].err
