"""Runs a row's jobs. Each has a network namespace with no route out, a home folder, and a copy of the inputs."""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from programs.install import copy_with_edits
from programs.program import HERE, SCRIPTS, Program
from support import manual
from support.waiting import wait_for

DEADLINE_S = 1200
STOPS = "stops with its checkpoint"
OFFLINE = ("--net", "--uts", "sh", "-ec", 'ip link set lo up; hostname localhost; exec "$@"', "sh")
VARIABLES = {
    "OMP_NUM_THREADS": "1",
    "CUDA_VISIBLE_DEVICES": "",
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "WANDB_MODE": "disabled",
    "DO_NOT_TRACK": "1",
    "LANG": "C.UTF-8",
}


class JobFailed(Exception):
    """The protected job has not run to its end. That is a result, whereas a failed assertion is a fault of the row."""


def events(folder: Path, kind: str) -> list[dict[str, Any]]:
    """The events of this kind from all launches in the folder, in their order."""
    files = folder.glob("runs/*/holdfast-logs/events.jsonl*")
    try:
        lines = {line for file in files for line in file.read_text().split("\n")[:-1] if f'"{kind}"' in line}
    except FileNotFoundError:  # A new launch has renamed the file since it was listed.
        return events(folder, kind)
    return sorted((event for event in map(json.loads, lines) if event["event"] == kind), key=lambda e: e["time"])


@dataclass(frozen=True)
class Jobs:
    """The jobs of one row, in the subfolders `original` and `protected` of `folder`."""

    name: str
    program: Program
    environment: Path
    folder: Path

    def run_original(self) -> None:
        shutil.rmtree(self.folder, ignore_errors=True)
        (self.folder / "inputs/clone").mkdir(parents=True)
        shutil.copy(SCRIPTS / "startup.py", self.folder / "inputs/clone/sitecustomize.py")
        self._run("inputs", ["python", "-m", "programs.inside", "prepare", self.name], HERE.parent)
        shutil.copytree(self.folder / "inputs", self.folder / "original")
        self._run("original", self.program.command, self.folder / "original/clone")
        for pattern in self.program.weights:
            assert any(self.folder.glob(f"original/out/{pattern}")), f"the program has not written {pattern}"
        self._digest("original")

    def run_protected(self, holdfast: Path) -> None:
        """Kill the last rank, stop the job once it has recovered, and launch it again."""
        folder = self.folder / "protected"
        shutil.rmtree(folder, ignore_errors=True)
        (self.folder / "protected.log").unlink(missing_ok=True)
        shutil.copytree(self.folder / "inputs", folder)
        copy_with_edits(self.program.edits, self.environment, folder / "clone")
        path = (holdfast, folder / "clone")
        kill = f"rank={self.program.ranks - 1},step={self.program.kill_step},at=commit"
        # The automatic interval depends on the clock, and in so short a job it may leave only the snapshot of step 1.
        interval = ("--snapshot-every", str(self.program.saved_step + 1))
        with self._started("protected", self._command(*interval, "--faults", kill), *path) as job:
            if "SIGKILL" not in self._await("rank_lost", job, "before the kill")["reason"]:
                raise JobFailed("fails before the kill")
            assert self._weights("protected"), "the kill came before the program's first save"
            self._await("recovery", job, "after the kill")
            log = self.folder / "protected.log"  # The agent prints the line a moment after the event.
            wait_for(lambda: job.poll() is not None or b"recovered in" in log.read_bytes(), DEADLINE_S, "its line")
            job.terminate()
            if job.wait(DEADLINE_S) not in (os.EX_OK, os.EX_TEMPFAIL):
                raise JobFailed("fails at SIGTERM")
        with self._started("protected", self._command(), *path) as job:
            if job.wait(DEADLINE_S):
                raise JobFailed("fails after the requeue")
        resumed_at = events(folder, "formed")[-1]["resume_step"]
        recovered_at = events(folder, "recovery")[0]["resume_step"]
        print(f"  restored step {recovered_at} after the kill, and step {resumed_at} after the requeue")
        if min(resumed_at, recovered_at) <= self.program.saved_step:
            raise JobFailed("goes back to before its first save")
        assert resumed_at < events(folder, "checkpoint_written")[-1]["step"], "SIGTERM came after the last step"
        saved_at = max((folder / file).stat().st_mtime for file in self._weights("protected"))
        assert saved_at > events(folder, "formed")[-1]["time"], "no weights were saved after the requeue"
        self._digest("protected")

    def _command(self, *options: str) -> list[str]:
        readme = manual.recommended_command()[1:-3]
        own = self.program.command[self.program.command[0] == "torchrun" :]
        return ["python", "-m", "holdfast.launcher.cli", *readme, *options, *own]

    def _await(self, kind: str, job: subprocess.Popen[bytes], moment: str) -> dict[str, Any]:
        folder = self.folder / "protected"
        wait_for(lambda: job.poll() is not None or events(folder, kind), DEADLINE_S, kind)
        if not (found := events(folder, kind)):
            raise JobFailed(STOPS if self._has_stopped(job) else f"ends {moment}")
        return found[0]

    def _has_stopped(self, job: subprocess.Popen[bytes]) -> bool:
        """Whether it has refused an inexact recovery, and saved a step from between the first save and the kill."""
        folder = self.folder / "protected"
        has_refused = any("instead of continuing inexactly" in event["reason"] for event in events(folder, "exit"))
        steps = [event["step"] for event in events(folder, "checkpoint_written")]
        is_saved = self.program.saved_step < max(steps, default=0) <= self.program.kill_step
        return job.returncode == 1 and has_refused and is_saved

    def _weights(self, job: str) -> list[str]:
        folder = self.folder / job
        return [str(file.relative_to(folder)) for name in self.program.weights for file in folder.glob(f"out/{name}")]

    def _digest(self, job: str) -> None:
        self._run(job, ["python", "-m", "programs.inside", "digest", *self._weights(job)], HERE.parent)

    def _run(self, job: str, command: Sequence[str], *path: Path) -> None:
        with self._started(job, command, *path) as process:
            assert process.wait(DEADLINE_S) == 0, f"{command[0]} has failed: see {self.folder / job}.log"

    @contextmanager
    def _started(self, job: str, command: Sequence[str], *path: Path) -> Iterator[subprocess.Popen[bytes]]:
        folder = self.folder / job
        (folder / "home").mkdir(exist_ok=True)
        variables = {
            **VARIABLES,
            "HOME": str(folder / "home"),
            "PATH": f"{self.environment / 'bin'}:{os.environ['PATH']}",
            "PYTHONPATH": ":".join(map(str, path)),
            **self.program.variables,
        }
        offline = ["unshare", *(["--map-root-user"] if os.geteuid() else []), *OFFLINE]
        with open(f"{folder}.log", "a") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            process = subprocess.Popen(
                [*offline, *command], cwd=folder, env=variables, start_new_session=True, **streams
            )
        try:
            yield process
        finally:
            process.terminate()
            process.wait(DEADLINE_S)
