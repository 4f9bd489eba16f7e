"""Run complete jobs as subprocesses, each in its own folder, for the multi-process tests.

    reference(folder, script, ...)   one process without an agent; every other run must match it
    job(folder, nproc, script, ...)  `holdfast run`

A job that does not finish by its deadline is terminated and fails the test.
"""

import json
import os
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from holdfast.benchmarks.testing.final_state import read_state

from support import warm

DEADLINE_S = 480.0
"""Ends a job that hangs. It leaves room for the longest job on a slow, busy machine."""


def any_batch(*options: object) -> list[str]:
    """The option that lets a job change its ranks with its global batch, unless `options` decide on that batch."""
    return [] if any("keep-global-batch" in str(option) for option in options) else ["--no-keep-global-batch"]


@dataclass(frozen=True, slots=True)
class Ended:
    """The results of a finished job."""

    code: int
    out: str
    err: str
    events: list[dict[str, Any]]
    folder: Path

    @property
    def errors(self) -> list[str]:
        """The error lines that Holdfast printed."""
        return [line for line in self.err.splitlines() if "holdfast: error:" in line]

    def state(self) -> dict[str, Any]:
        """Return the final state by name. Replicated tensors must be equal, and sharded tensors are assembled."""
        return read_state(self.folder / "out")

    def state_by_rank(self) -> dict[str, Any]:
        """Final state by file and name."""
        from safetensors.torch import load_file

        paths = sorted((self.folder / "out").glob("*.safetensors"))
        return {f"{path.name} {name}": tensor for path in paths for name, tensor in load_file(path).items()}

    def told(self, rank: int = 0) -> list[dict[str, Any]]:
        """Return the step results that the script recorded on `rank`."""
        told: list[dict[str, Any]] = json.loads((self.folder / "out" / f"rank-{rank}.json").read_text())
        return told

    def started(self) -> dict[int, int]:
        """Rank -> how many processes it had."""
        counts: dict[int, int] = {}
        for event in self.events:
            if event["event"] == "rank_started":
                counts[event["rank"]] = counts.get(event["rank"], 0) + 1
        return counts


def execute(
    folder: Path,
    command: list[str],
    *,
    env: dict[str, str] | None = None,
    deadline_s: float = DEADLINE_S,
    pid_file: str = "",
) -> Ended:
    """Run `command` in `folder` to completion, with its pid in `pid_file`. Raises AssertionError at the deadline."""
    folder.mkdir(parents=True, exist_ok=True)
    environment = {
        **os.environ,
        "OMP_NUM_THREADS": "1",
        "PYTHONSAFEPATH": "1",
        "XDG_RUNTIME_DIR": str(folder),
        **(env or {}),
    }
    process = warm.Popen(
        command,
        cwd=folder,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    if pid_file:
        (folder / pid_file).write_text(str(process.pid))
    try:
        out, err = process.communicate(timeout=deadline_s)
    except subprocess.TimeoutExpired:
        process.terminate()
        try:
            out, err = process.communicate(timeout=15.0)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            out, err = process.communicate()
        raise AssertionError(
            f"the job did not finish within {deadline_s:.0f} s: {command}\n{out[-2000:]}\n{err[-4000:]}"
        ) from None
    log = folder / "events.jsonl"
    events = [json.loads(line) for line in log.read_text().splitlines()] if log.exists() else []
    return Ended(process.returncode, out, err, events, folder)


def reference(folder: Path, script: Path, *arguments: str, deadline_s: float = DEADLINE_S) -> Ended:
    """Run the script in plain Python on one rank."""
    ended = execute(
        folder, [sys.executable, str(script), *arguments, "--out", str(folder / "out")], deadline_s=deadline_s
    )
    assert ended.code == 0, ended.err
    return ended


def job(
    folder: Path,
    ranks: int,
    script: Path,
    *arguments: str,
    faults: list[str] | None = None,
    options: tuple[str, ...] = (),
    env: dict[str, str] | None = None,
    deadline_s: float = DEADLINE_S,
    keeps_batch: bool = False,
    pid_file: str = "",
) -> Ended:
    """`holdfast run` of the script, with scripted faults. Unless `keeps_batch`, its batch may follow its ranks."""
    command = [
        sys.executable, "-m", "holdfast.launcher.cli", "run", "--nproc-per-node", str(ranks), "--standbys", "1",
        "--lease-min", "1.0", "--events", str(folder / "events.jsonl"),
    ]  # fmt: skip
    command += ["--faults", ";".join(faults)] if faults else []
    command += [] if keeps_batch else any_batch(*options)
    command += [*options, str(script), *arguments]
    return execute(folder, command, env=env, deadline_s=deadline_s, pid_file=pid_file)
