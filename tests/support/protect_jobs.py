"""Runs protect() scripts as real jobs, and compares their final states."""

import json
import os
import random
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch

from support import warm
from support.jobs import DEADLINE_S
from support.scenarios import once_in_a_run

SCRIPTS = Path(__file__).resolve().parent / "scripts"
STEPS, RANKS = 60, 3
POINTS = ("snapshot", "loading", "forward", "backward", "optimizer", "applied", "evaluation", "commit", "user")
KINDS = ("kill", "stop", "raise", "oom")
LONG = "HOLDFAST_LONG" in os.environ


@dataclass(frozen=True, slots=True)
class Ended:
    """What a run left."""

    output: str
    events: list[dict[str, Any]]
    states: list[Any]
    seen: list[Any]
    places: list[list[int]]
    """Of each rank what torchrun tells it: its number of how many on its host, and that host's of how many."""

    def of(self, kind: str) -> list[dict[str, Any]]:
        return [event for event in self.events if event["event"] == kind]


def run(
    folder: Path, *options: str, script: str = "ddpjob.py", ranks: int = RANKS, arguments: tuple[str, ...] = ()
) -> Ended:
    """`holdfast run` to a good end."""
    events = folder / "events.jsonl"
    command = [
        sys.executable, "-m", "holdfast.launcher.cli", "run", "--nproc-per-node", str(ranks), "--events", str(events),
        "--no-keep-global-batch",
        *options, str(SCRIPTS / script), "--steps", str(STEPS), "--out", str(folder / "out"), *arguments,
    ]  # fmt: skip
    process = warm.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd=folder
    )
    try:
        output, _ = process.communicate(timeout=DEADLINE_S)
    finally:
        process.terminate()
    assert process.returncode == 0, output
    return left_in(folder / "out", ranks, output, [json.loads(line) for line in events.read_text().splitlines()])


def unbroken_run(folders: pytest.TempPathFactory) -> Ended:
    """The default job without faults, which all files share."""
    return once_in_a_run(folders, "ddpjob.py", run)


def left_in(out: Path, ranks: int, output: str, events: list[dict[str, Any]]) -> Ended:
    """What the script wrote there."""
    states = [torch.load(out / f"state{rank}.pt", weights_only=False) for rank in range(ranks)]
    seen = [json.loads((out / f"seen{rank}.json").read_text()) for rank in range(ranks)]
    places = [one.pop("place") for one in seen]
    return Ended(output, events, states, seen, places)


def different(one: Any, other: Any, path: str = "") -> list[str]:
    """Where two states are not the same to the bit."""
    if isinstance(one, torch.Tensor):
        return [] if torch.equal(one, other) else [path]
    if isinstance(one, dict):
        assert one.keys() == other.keys(), path
        return [found for key in one for found in different(one[key], other[key], f"{path}.{key}")]
    if isinstance(one, (list, tuple)):
        pairs = enumerate(zip(one, other, strict=True))
        return [found for index, (a, b) in pairs for found in different(a, b, f"{path}[{index}]")]
    return [] if one == other else [path]


def seeded(seed: int, ranks: int, kinds: tuple[str, ...] = KINDS) -> list[str]:
    """A fault at each point, and over successive seeds each kind of fault there.

    They are six steps apart: of neighbouring steps two ranks can be lost at once, from which one start recovers.
    """
    chance = random.Random(seed)
    first, faults = 4 + chance.randrange(5), []
    for number, point in enumerate(chance.sample(POINTS, len(POINTS))):
        # In the midst of a snapshot it is a thread of ours that is at work, not the script.
        kind = "kill" if point == "snapshot" else kinds[(seed + POINTS.index(point)) % len(kinds)]
        faults.append(f"rank={chance.randrange(ranks)},step={first + 6 * number},at={point},kind={kind}")
    return faults
