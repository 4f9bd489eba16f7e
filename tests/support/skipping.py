"""Runs scripts/skipping.py with bad samples, and compares the result with a torchrun job that omits those updates."""

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from support import warm
from support.jobs import DEADLINE_S
from support.protect_jobs import SCRIPTS, different

HOLDFAST = ("holdfast.launcher.cli", "run")
TORCHRUN = ("torch.distributed.run", "--standalone")


@dataclass(frozen=True)
class Jobs:
    """Launches of one script in one folder. `arguments` begins with the loop and the wrapper."""

    folder: Path
    arguments: tuple[str, ...]
    environment: Mapping[str, str] | None = None

    def _run(self, *command: str) -> tuple[int, str]:
        process = warm.Popen(
            [sys.executable, "-m", *command],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            cwd=self.folder,
            env=dict(self.environment or os.environ),
        )
        try:
            output, _ = process.communicate(timeout=3 * DEADLINE_S)
        finally:
            process.terminate()
        return process.returncode, output

    def last_weights(self, *command: str) -> str:
        """The last line about weights that a successful launch has printed."""
        ended, output = self._run(*command)
        assert ended == 0, output
        return [line for line in output.splitlines() if line.startswith("weights")][-1]

    def launch(self, *options: str, bad: str, code: int = 0) -> tuple[str, list[dict[str, Any]]]:
        """The output and the `step_redone` events of a job that resumes from the previous one."""
        events = self.folder / f"events{len(list(self.folder.glob('events*')))}.jsonl"
        options += ("--protect",) if self.arguments[0] in ("transformers", "lightning") else ()
        options += ("--nproc-per-node", "2", "--events", str(events), "--checkpoint-dir", "saves", "--resume", "latest")
        script = (str(SCRIPTS / "skipping.py"), *self.arguments, "--out", "skipped", "--bad", bad)
        ended, output = self._run(*HOLDFAST, *options, *script)
        assert ended == code, output
        assert "NOT exact" not in output, output
        found = map(json.loads, events.read_text().splitlines())
        return output, [event for event in found if event["event"] == "step_redone"]

    def assert_equal_to_omitting(self, updates: str) -> None:
        """The last launch has ended with the bits of torchrun's job without these updates."""
        script = (str(SCRIPTS / "skipping.py"), *self.arguments, "--out", "omitted", "--omit", updates)
        ended, output = self._run(*TORCHRUN, "--nproc-per-node", "2", *script)
        assert ended == 0, output
        for rank in range(2):
            ours, theirs = (torch.load(self.folder / name / f"state{rank}.pt") for name in ("skipped", "omitted"))
            assert different(ours, theirs) == []

    def assert_every_kind_is_skipped(self) -> None:
        """Through a kill and a requeue, with failures on either rank, in either microbatch, and as an epoch begins."""
        loop = self.arguments[0]
        per_update = 2 if loop == "own" else 1
        is_deepspeed = self.arguments[1] == "zero3" and loop != "trainer"  # It omits a non-finite update by itself.
        bad = {
            3: "read",
            20: "forward",
            39: "backward",
            48: "backward" if is_deepspeed else "nan",
        }  # In updates 1 and 11, 3, 5 and 7.
        listed = ",".join(f"{sample}:{kind}" for sample, kind in bad.items())
        kill = ("--faults", f"rank=1,step={4 * per_update},at=commit,kind=kill")
        output, first = self.launch("--skip-bad-steps", "3", *kill, bad=listed, code=1)
        assert "--skip-bad-steps 3 is used up" in output, output
        assert "SIGKILL" in output, output
        output, second = self.launch(
            "--skip-bad-steps", "5", "--skip-steps", f"{8 * per_update + 1}:{9 * per_update}", bad=listed
        )
        assert "the step is skipped (5 of 5)" in output, output

        events = [*first, *second]
        actions = [(-(-event["step"] // per_update), event["action"]) for event in events]
        skipped = [(update, "skipped") for update in (1, 3, 5, 7, 9, 11)]
        assert actions == [*skipped[:3], (7, "stopped"), *skipped[3:]]
        named = [event["samples"] for event in events if event["trigger"] != "request"]
        assert all(sample in samples for sample, samples in zip((3, 20, 39, 48, 48, 3), named, strict=True)), named
        self.assert_equal_to_omitting("1,3,5,7,9,11")
