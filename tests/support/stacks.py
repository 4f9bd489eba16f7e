"""Runs the scripts of tests/interop/stacks as jobs.

Every process is a fork of an image that has imported the framework, as a job's own fork server has after its start.
"""

import importlib.util
import json
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from support import warm
from support.jobs import DEADLINE_S

ROOT = Path(__file__).resolve().parents[2]
SCRIPTS = ROOT / "tests" / "interop" / "stacks"

MODELS = ("llama", "gpt2", "opt")
TRANSFORMERS = ("peft", "transformers.trainer", *(f"transformers.models.{name}.modeling_{name}" for name in MODELS))
"""It begins like warm.TRANSFORMERS, so that the two share their imports."""
LIGHTNING = ("lightning",)
DEEPSPEED = (*TRANSFORMERS, "deepspeed")
SHARDED = ("torch.distributed.fsdp", "torch.distributed.tensor.parallel", "torch.distributed.optim")
STREAMING = (*SHARDED, "datasets", "torchdata.stateful_dataloader")
TITAN = (*STREAMING, "tyro", "torch._inductor.compile_fx", "torch.distributed.pipelining")
"""torchtitan's dependencies. The script imports torchtitan itself, to adapt it to the CPU."""


@dataclass(frozen=True, slots=True)
class Stack:
    """A script, and how to run it."""

    name: str
    title: str
    script: str
    modules: tuple[str, ...]
    """What to import before forking. The stack is skipped without their packages. Equal tuples share one image."""
    options: tuple[str, ...] = ("--protect",)
    """For `holdfast run`."""
    arguments: tuple[str, ...] = ()
    """For the script."""
    ranks: int = 2
    kill_step: int = 8


@dataclass(frozen=True, slots=True)
class Job:
    """What a job left."""

    output: str
    files: dict[str, bytes]
    events: list[dict[str, Any]]

    def of(self, kind: str) -> list[dict[str, Any]]:
        return [event for event in self.events if event["event"] == kind]


def original(stack: Stack, folder: Path) -> Job:
    """Run the script under torchrun, without Holdfast."""
    return _run(stack, folder, ["torch.distributed.run", "--standalone"], ["--plain"], 0)


def protected(stack: Stack, folder: Path, *options: str, code: int = 0) -> Job:
    """Run the script under `holdfast run`, which must exit with `code`."""
    launcher = ["holdfast.launcher.cli", "run", "--events", str(folder / "events.jsonl"), *stack.options, *options]
    launcher.append("--no-keep-global-batch")
    return _run(stack, folder, launcher, [], code)


def kills(*steps: int, rank: int = 1) -> tuple[str, str]:
    """The options that kill a rank when it first commits each of these steps."""
    return "--faults", ";".join(f"rank={rank},step={step},at=commit,kind=kill" for step in steps)


def environment(modules: tuple[str, ...], scripts: Path = SCRIPTS) -> dict[str, str]:
    """The variables of a job whose image has these modules. Jobs that differ in one of them would not share it."""
    for_deepspeed = {"DS_ACCELERATOR": "cpu"} if importlib.util.find_spec("deepspeed") else {}
    if modules == TRANSFORMERS and for_deepspeed:  # Accelerate would import it in each rank.
        modules = DEEPSPEED
    folders = map(str, dict.fromkeys((SCRIPTS, scripts)))
    return {
        **os.environ,
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", "")]),
        "PYTHONPATH": os.pathsep.join([*filter(None, [os.environ.get("PYTHONPATH")]), *folders]),
        "PYTHONSAFEPATH": "1",
        "OMP_NUM_THREADS": "1",
        **for_deepspeed,
        warm.MODULES: ",".join(modules),
    }


def _run(stack: Stack, folder: Path, launcher: list[str], arguments: list[str], code: int) -> Job:
    folder.mkdir(exist_ok=True)
    command = [sys.executable, "-m", *launcher, "--nproc-per-node", str(stack.ranks), str(SCRIPTS / stack.script)]
    command += ["--out", str(folder / "out"), *stack.arguments, *arguments]
    variables = environment(stack.modules, (SCRIPTS / stack.script).resolve().parent)
    with open(log := folder / "output.log", "w") as file:
        streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
        process = warm.Popen(command, cwd=folder, env=variables, **streams)
    try:
        process.wait(DEADLINE_S)
    finally:
        process.terminate()
    assert process.returncode == code, log.read_text()
    events = [json.loads(line) for one in folder.glob("events.jsonl") for line in one.read_text().splitlines()]
    return Job(log.read_text(), {one.name: one.read_bytes() for one in folder.glob("out/*") if one.is_file()}, events)
