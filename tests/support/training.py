"""Observe a cluster job through its shared folder: Holdfast writes FOLDER/run, and hosts print to FOLDER/*.out."""

import json
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from holdfast.ckpt.saver.step_selection import committed_steps
from holdfast.ckpt.universal.tools.verify import verify

from long.host_losses import SCRIPT, compare, is_protected
from support.hosts import wait_for
from support.jobs import Ended

RECIPES: Final = Path(__file__).resolve().parents[2] / "examples" / "clusters"
STEPS: Final = 150
DEADLINE_S: Final = 300.0


class Training:
    """A job whose steps are slow until hurry() is called."""

    def __init__(self, folder: Path, unbroken: Ended) -> None:
        self.folder, self.run, self._unbroken = folder, folder / "run", unbroken
        self.logs, self.checkpoints = self.run / "holdfast-logs", self.run
        self.while_waiting: Callable[[], None] = lambda: None
        self.program = [
            str(SCRIPT), "--steps", str(STEPS), "--step-seconds", "1", "--hurry", str(folder / "hurry"),
            "--out", str(folder / "out"),
        ]  # fmt: skip
        command = folder / "bin" / "holdfast"  # runs this environment's Holdfast, regardless of the PATH
        command.parent.mkdir()
        command.write_text(f'#!/bin/sh\nexec {sys.executable} -m holdfast.launcher.cli "$@"\n')
        command.chmod(0o755)

    def output(self) -> str:
        return "".join(f"--- {path.name}\n{path.read_text()}" for path in sorted(self.folder.glob("*.out")))

    def log(self) -> str:
        """Return the output without the script's own lines."""
        return re.sub(r"(?m)^.*hostjob: .*\n|^\n", "", self.output())[-8000:]

    def events(self, kind: str = "") -> list[dict[str, Any]]:
        """Return the events of the job's most recent start."""
        try:
            lines = (self.logs / "events.jsonl").read_text().split("\n")[:-1]
        except FileNotFoundError:
            return []
        return [event for event in map(json.loads, lines) if kind in ("", event["event"])]

    def step(self) -> int:
        """Return the newest step that any rank has reported."""
        return max(map(int, re.findall(r"hostjob: rank \d+ step (\d+)", self.output())), default=0)

    def saved(self) -> int:
        """Return the newest step on disk, and assert that its checkpoint is intact."""
        there = committed_steps(self.checkpoints)
        assert there, self.log()
        assert verify(there[max(there)]) == []
        return max(there)

    def codes(self) -> list[int]:
        return [event["exit_code"] for event in self.events("exit")]

    def wait(self, predicate: Callable[[], Any], what: str) -> Any:
        try:
            return wait_for(lambda: self.while_waiting() or predicate(), DEADLINE_S, what, pause_s=0.25)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.log()}") from None

    def goes_on(self, recoveries: int = 0) -> None:
        """Wait until the job has had that many recoveries, then for new steps with parity."""
        self.wait(lambda: len(self.events("recovery")) >= recoveries, f"recovery {recoveries}")
        step = self.step()
        self.wait(lambda: self.step() > step + 1 and is_protected(self), "steps, and their parity")

    def leader(self) -> str:
        """Return the address of the leader's host, from the rendezvous file."""
        bootstrap = json.loads(json.loads((self.run / "rendezvous").read_text())["bootstrap"])
        return str(bootstrap["value"]["job"]["coordinator"].rpartition(":")[0])

    def hurry(self) -> None:
        (self.folder / "hurry").touch()

    def check_bits(self) -> None:
        assert compare(Ended(0, "", "", [], self.folder), self._unbroken) == [], self.log()
        assert self.saved() == STEPS
