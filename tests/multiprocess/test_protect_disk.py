"""Checkpoints of protect() scripts: whenever a job is stopped, its last step is saved and the job can resume."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from support import jobs, warm
from support.protect_jobs import DEADLINE_S, SCRIPTS, Ended, different, run

TIMES = int(os.environ.get("HOLDFAST_LONG", "1"))
RANKS = 3
UNENDING = ("--stay", "forward:50")
"""The job cannot finish before the signal, however late that is."""


class Stopped:
    """A job whose processes all received SIGTERM, as from a scheduler, once its ranks had reported enough progress."""

    def __init__(self, folder: Path, *arguments: str, until: str, ranks: int = RANKS) -> None:
        """`until` is the last thing that some rank writes before the signal: "stays", or a committed step's number."""
        self.checkpoints, self._out = folder / "checkpoints", folder / "out"
        command = [
            sys.executable, "-m", "holdfast.launcher.cli", "run", "--nproc-per-node", str(ranks),
            "--events", str(folder / "events.jsonl"), "--checkpoint-dir", str(self.checkpoints),
            str(SCRIPTS / "ddpjob.py"), "--steps", "60", "--out", str(self._out), "--skip-no-snapshot", *arguments,
        ]  # fmt: skip
        with (folder / "output").open("w") as output:
            job = warm.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, cwd=folder)
        try:
            limit = time.monotonic() + DEADLINE_S
            while not any(until in lines for lines in self.told()):
                assert job.poll() is None, (folder / "output").read_text()
                assert time.monotonic() < limit, (folder / "output").read_text()
                time.sleep(0.005)
            for process in [*psutil.Process(job.pid).children(recursive=True), psutil.Process(job.pid)]:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.send_signal(signal.SIGTERM)
            self.code = job.wait(DEADLINE_S)
        finally:
            job.terminate()
            job.wait(60)
        self.output = (folder / "output").read_text()

    def told(self) -> list[list[str]]:
        """Each rank's report: the steps that its loop saw committed, and whether it is blocked somewhere."""
        return [path.read_text().split() for path in sorted(self._out.glob("told*"))]

    def committed(self) -> list[int]:
        """The last step of each rank that its loop saw committed."""
        return [max(int(line) for line in lines if line != "stays") for lines in self.told()]

    def saved(self) -> list[int]:
        """Steps on disk."""
        return sorted(int(path.parent.name.removeprefix("step-")) for path in self.checkpoints.glob("step-*/COMMIT"))


@pytest.mark.parametrize("number", range(TIMES))
@pytest.mark.parametrize(
    "place",
    [
        pytest.param("forward:0", marks=pytest.mark.long),
        "backward:9",
        pytest.param("applied:9", marks=pytest.mark.long),
        pytest.param("loading:9", marks=pytest.mark.long),
    ],
)
def test_a_stopped_job_saves_its_last_step_wherever_a_rank_is(place: str, number: int, tmp_path: Path) -> None:
    what, _, number_of = place.partition(":")
    step = int(number_of)
    job = Stopped(tmp_path, "--stay", place, "--workers", "1", until="stays" if what != "loading" else number_of)
    assert (job.code, job.saved()) == (75, [step] if step else []), job.output


@pytest.mark.parametrize("every", ["1", pytest.param("auto", marks=pytest.mark.long)] * TIMES)
def test_a_step_that_one_rank_has_passed_is_saved_if_the_others_finish_it_soon(every: str, tmp_path: Path) -> None:
    """Rank 0 is evaluating while the others have moved on to the next step."""
    job = Stopped(tmp_path, "--every", every, "--stay", "applied:9", "--patience", "1", until="stays")
    assert (job.code, job.saved()) == (75, [10]), job.output


@pytest.mark.parametrize("every", [pytest.param("1", marks=pytest.mark.long), "auto"])
def test_a_stopped_job_resumes_as_if_it_had_not_been_stopped(every: str, tmp_path: Path) -> None:
    (tmp_path / "unbroken").mkdir()
    unbroken = run(tmp_path / "unbroken")
    job = Stopped(tmp_path, "--every", every, *UNENDING, until="21")
    assert job.saved() >= [max(job.committed())], "what any loop saw committed is there"
    resumed = run(tmp_path, "--checkpoint-dir", str(job.checkpoints), "--resume", "latest")
    assert different(unbroken.states, resumed.states) == []
    assert resumed.seen == unbroken.seen


@pytest.mark.long
@pytest.mark.slow("four jobs, one after the other")
def test_sharded_state_resumes_on_the_same_ranks_and_loads_identically_on_others(tmp_path: Path) -> None:
    def sharded(name: str, *options: str, ranks: int = RANKS) -> Ended:
        (tmp_path / name).mkdir(exist_ok=True)
        return run(tmp_path / name, *options, ranks=ranks, arguments=("--sharded",))

    whole = sharded("whole", "--checkpoint-dir", str(tmp_path / "kept"))
    (tmp_path / "stopped").mkdir()
    job = Stopped(tmp_path / "stopped", "--sharded", *UNENDING, until="20")
    resumed = sharded("stopped", "--checkpoint-dir", str(job.checkpoints), "--resume", "latest")
    assert different(whole.states, resumed.states) == []
    assert resumed.seen == whole.seen
    fewer = sharded("fewer", "--resume", str(tmp_path / "kept" / "step-00000060"), ranks=RANKS - 1)
    assert different(whole.states[:1], fewer.states[:1]) == []
    assert fewer.output.count(f"world size is {RANKS} in the checkpoint and {RANKS - 1} here") == 1, fewer.output


@pytest.mark.slow("five jobs, one after the other")
def test_checkpoints_of_other_scripts_are_refused_in_one_line(tmp_path: Path) -> None:
    def ended(name: str, script: str, *options: str, steps: int = 2, arguments: tuple[str, ...] = ()) -> jobs.Ended:
        given = ("--steps", str(steps), "--out", str(tmp_path / name / "out"), *arguments)
        return jobs.job(tmp_path / name, 1, SCRIPTS / script, *given, options=options)

    kept = {name: tmp_path / name / "kept" for name in ("trainer", "loop")}
    assert ended("trainer", "savejob.py", "--checkpoint-dir", str(kept["trainer"])).code == 0
    assert ended("loop", "ddpjob.py", "--checkpoint-dir", str(kept["loop"])).code == 0
    for name, script, checkpoint, arguments, says in (
        ("one", "ddpjob.py", "trainer", (), "is missing weight"),
        ("two", "savejob.py", "loop", (), "is missing weight"),
        (
            "three",
            "ddpjob.py",
            "loop",
            ("--width", "32"),
            "has 0.weight as F32[64, 64], but the script has it as F32[32, 32]",
        ),
    ):
        refused = ended(name, script, "--resume", str(kept[checkpoint] / "step-00000002"), arguments=arguments)
        assert (refused.code, len(refused.errors)) == (2, 1), refused.err
        assert says in refused.errors[0]
        assert "Traceback" not in refused.err
