"""Histories of two launches: how the first has ended, and what its owner has changed before the second.

The oracle is the same history under torchrun, with the framework's own resume. It decides which steps the second launch
trains, at which rates, and which files remain. expected() lists where Holdfast differs on purpose, and why.
"""

import contextlib
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
from dataclasses import dataclass, field, replace
from importlib.metadata import version
from pathlib import Path

import psutil
import pytest

from support import warm
from support.jobs import DEADLINE_S
from support.waiting import wait_for

ENDINGS = ("finished", "callback", "SIGTERM", "SIGKILL")
CHANGES = {
    "nothing": {},
    "length": {"steps": 20},
    "rate": {"rate": 0.02},
    "callbacks": {"more_callbacks": True},
    "frozen": {"frozen": True},
    "ranks": {"ranks": 2},
    "place": {},
    "branch": {"out": "second", "steps": 20},
}
FIRST = {"steps": 12, "rate": 0.01, "ranks": 1, "out": "out", "source": "out", "ending": "finished"}
"""An epoch has four steps. A first launch that does not finish ends around step 6."""


def pairs(name, *short, endings=ENDINGS, changes=tuple(CHANGES)):
    """All histories of a program, of which CI runs those in `short`."""
    every = list(itertools.product(endings, changes))
    assert set(short) <= set(every)
    return [pytest.param(name, *pair, marks=() if pair in short else pytest.mark.long) for pair in every]


@dataclass(frozen=True)
class Outcome:
    """What a launch has done."""

    code: int
    steps: list[dict]
    """For each step: its number, its rate, and what else the script has observed."""
    files: list[str]
    """The framework's own checkpoints."""
    weights: str
    output: str = field(compare=False)


@dataclass
class Program:
    """A script that reads its settings from the variable HISTORY, and its launches under both launchers."""

    name: str
    command: tuple[str, ...]
    environment: dict[str, str]
    root: Path
    options: tuple[str, ...] = ("--protect",)
    checkpoints: str = "*/checkpoint-*"
    _known: dict = field(default_factory=dict)

    def launch(self, folder, settings, *options, holdfast):
        launcher = ["torch.distributed.run"]
        if holdfast:
            launcher = ["holdfast.launcher.cli", "run", "--checkpoint-grace=8", "--no-keep-global-batch"]
            launcher += [*self.options, *options]
        command = [sys.executable, "-m", *launcher, "--standalone", f"--nproc-per-node={settings['ranks']}"]
        folder.mkdir(exist_ok=True, parents=True)
        for name in ("steps.jsonl", "weights", "waiting"):
            (folder / name).unlink(missing_ok=True)
        variables = {**self.environment, "HISTORY": json.dumps({**settings, "holdfast": holdfast})}
        with (folder / "output").open("w") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            process = warm.Popen([*command, *self.command], cwd=folder, env=variables, **streams)
        try:
            if settings["ending"].startswith("SIG"):
                _interrupt(process, folder, signal.Signals[settings["ending"]])
            process.wait(DEADLINE_S)
        finally:
            process.terminate()
        return Outcome(
            process.returncode,
            [json.loads(line) for line in _text(folder / "steps.jsonl").splitlines()],
            sorted(str(path.relative_to(folder)) for path in folder.glob(self.checkpoints)),
            _text(folder / "weights"),
            _text(folder / "output"),
        )

    def unbroken(self):
        """The weights of one launch. Only a Trainer needs Holdfast for that."""
        if "unbroken" not in self._known:
            ended = self.launch(self.root / "unbroken", FIRST, holdfast=self.name == "trainer")
            assert (ended.code, len(ended.steps)) == (0, FIRST["steps"]), ended.output
            self._known["unbroken"] = ended.weights
        return self._known["unbroken"]

    def history(self, ending, change, *, holdfast):
        """The outcome of the second launch. Each starts from a copy of the first one's folder, at the same path."""
        key = (ending, change, holdfast)
        if key not in self._known:
            folder = self._after_first(ending, holdfast)
            if change == "place":
                folder = folder.rename(folder.with_name(f"{folder.name}-moved"))
            before = _contents(folder, "out", "saved")
            options = ("--checkpoint-dir=saved", "--resume=latest")
            if change == "branch":
                options = ("--checkpoint-dir=branched", "--resume=saved")
            self._known[key] = self.launch(folder, FIRST | CHANGES[change], *options, holdfast=holdfast)
            assert change != "branch" or _contents(folder, "out", "saved") == before, "the first job's files changed"
        return self._known[key]

    def _after_first(self, ending, holdfast):
        folder = self.root / f"{ending}-{'holdfast' if holdfast else 'torchrun'}"
        copy = folder.with_name(f"{folder.name}-copy")
        if not copy.exists():
            options = ("--checkpoint-dir=saved", "--resume=latest")
            ended = self.launch(folder, FIRST | {"ending": ending}, *options, holdfast=holdfast)
            assert len(ended.steps) in ((12,) if ending == "finished" else (6, 7)), ended.output
            folder.rename(copy)
        shutil.rmtree(folder, ignore_errors=True)
        return shutil.copytree(copy, folder)


def _text(path):
    return path.read_text() if path.exists() else ""


def _contents(folder, *names):
    return {path: path.read_bytes() for name in names for path in (folder / name).rglob("*") if path.is_file()}


def _interrupt(process, folder, number):
    """Signal the launcher while step 7 waits. SIGKILL also reaches the rank; Holdfast's saver outlives both."""
    wait_for(lambda: _text(folder / "waiting"), DEADLINE_S, lambda: _text(folder / "output"), process=process)
    others = psutil.Process(process.pid).children(recursive=True)
    process.send_signal(number)
    if number is signal.SIGKILL:
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(_text(folder / "waiting")), number)
    else:
        process.wait(DEADLINE_S)
    wait_for(lambda: not any(map(_is_running, others)), DEADLINE_S)


def _is_running(process):
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE
    return False


def expected(program, ending, change):
    """The outcome under torchrun, with the differences that are intended."""
    own = program.history(ending, change, holdfast=False)
    errors = {"frozen": "doesn't match the size of optimizer's group", "callbacks": "KeyError: 'EarlyStoppingCallback'"}
    if program.name == "transformers" and change in errors and own.code:
        # Its own resume fails with fewer parameters or a new stateful callback. Holdfast matches both by name.
        assert errors[change] in own.output
        own = program.history(ending, "nothing", holdfast=False)
    assert own.code == 0, own.output
    if change == "rate" and program.name != "torchtitan":  # Its scheduler stores no rate, so the new one applies.
        # An optimizer's load_state_dict() silently puts the old rate back. The script's settings apply here.
        own = replace(own, steps=[step | {"rate": 2 * step["rate"]} for step in own.steps])
    if program.name == "lightning" and version("lightning").startswith("2.4."):
        # That release saves before it counts the batch, so its own resume trains one step beyond the last epoch.
        *steps, extra = own.steps
        files = [name.replace(f"={extra['step']}.", f"={extra['step'] - 1}.") for name in own.files]
        own = replace(own, steps=steps, files=sorted(set(files)))
    if program.name == "lightning" and own.steps and change not in ("branch", "place"):
        # Lightning spares the file that it has resumed from. Holdfast prunes as one uninterrupted run does.
        own = replace(own, files=[f"out/step={own.steps[-1]['step']}.ckpt"])
    return own


def check(program, ending, change):
    ours = program.history(ending, change, holdfast=True)
    if (ending, change) == ("finished", "rate"):  # Another experiment must not get the finished model.
        assert (ours.code, ours.steps) == (2, []), ours.output
        assert "holds a finished training that differs from this one in the optimizer's lr" in ours.output
        return
    oracle = expected(program, ending, change)
    assert ours.code == 0, ours.output
    assert ours.steps == [pytest.approx(step) for step in oracle.steps], ours.output
    assert ours.files == oracle.files, ours.output
    assert ("no step was trained" in ours.output) == (not ours.steps), ours.output
    assert "NOT exact" not in ours.output
    if change in ("nothing", "callbacks", "place"):
        assert ours.weights == program.unbroken() != "", ours.output
