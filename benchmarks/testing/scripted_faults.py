"""Plans seeded faults for the pretraining example, runs it with them, and checks the run against a reference."""

import json
import random
import subprocess
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

SCRIPT = Path(__file__).parents[2] / "examples" / "byte_decoder.py"
ZERO1 = "DP=2xPP=2 ZeRO-1"
LAYOUTS = {"PP=4": ["--stages", "4"], "DP=2xPP=2": ["--stages", "2"], ZERO1: ["--stages", "2"]}
OPTIONS = {ZERO1: ["--zero", "1"]}  # for `holdfast run`; LAYOUTS has the script's options
WORLD_SIZE, MICROBATCHES, STEPS = 4, 8, 40
POINTS = ("forward", "backward", "exchange", "commit", "optimizer", "applied", "snapshot", "user")
AFTER_BARRIER = ("optimizer", "applied", "snapshot", "user")  # "user" fires before the step that the fault names
DURING = ("join", "build", "restore")


def plan_faults(seed: int, layout: str, count: int, kinds: tuple[str, ...] = ("kill",)) -> list[str]:
    """Return `count` scripted faults. Every third is followed by one that hits a survivor during the recovery."""
    chance = random.Random(f"{seed} {layout}")
    faults: list[str] = []
    steps = sorted(chance.sample(range(2, STEPS), min(STEPS - 2, count)))
    for step in steps:
        if len(faults) >= count:
            break
        rank = chance.randrange(WORLD_SIZE)
        point = chance.choice((*POINTS, "gather") if layout == ZERO1 else POINTS)
        kind = chance.choice(kinds)
        at = f"{point}:{hosted_microbatch(chance, rank, layout)}" if point in ("forward", "backward") else point
        faults.append(f"rank={rank},step={step},at={at},kind={kind}")
        # With ZeRO-1, a survivor's live state after the barrier may mix two steps, so no step can be named for it.
        torn = layout == ZERO1 and point in ("optimizer", "applied", "gather")
        if len(faults) % 3 == 1 and len(faults) < count and not torn:
            other = chance.choice([r for r in range(WORLD_SIZE) if r != rank])
            during = chance.choice(DURING)
            faults.append(f"rank={other},step={{live}}{step},at={during},kind=kill")
    # A survivor's live state is from the step before the failure, or from that same step if the peer died after the
    # barrier. The second fault must name the step that is certain to occur.
    return [fault.replace("{live}", "") if "{live}" not in fault else _live(fault, faults) for fault in faults]


def _rank(fault: str) -> int:
    return int(fault.partition(",")[0].removeprefix("rank="))


def _during(fault: str) -> bool:
    """Return whether the fault fires during the recovery from the previous fault."""
    return fault.split(",")[2].removeprefix("at=") in DURING


def _live(fault: str, faults: list[str]) -> str:
    partner = faults[faults.index(fault) - 1]
    head, _, tail = fault.partition("{live}")
    number, _, rest = tail.partition(",")
    return f"{head}{int(number) if _after_barrier(partner) and 'at=user' not in partner else int(number) - 1},{rest}"


def _after_barrier(fault: str) -> bool:
    """Return whether the fault fires after the rank has passed the step's barrier."""
    return any(f"at={point}," in fault for point in AFTER_BARRIER)


def hosted_microbatch(chance: random.Random, rank: int, layout: str) -> int:
    """Choose a microbatch that `rank` runs. With two replicas, each runs half of them."""
    if layout == "PP=4":
        return chance.randrange(MICROBATCHES)
    half = MICROBATCHES // 2
    return (rank // 2) * half + chance.randrange(half)


@dataclass(frozen=True, slots=True)
class FaultedRun:
    """The results of a finished job."""

    code: int
    output: str
    events: list[dict[str, Any]]
    state: dict[str, Any]
    seconds: float

    def pids(self) -> dict[int, list[int]]:
        """Rank -> pids that held it, in order."""
        held: dict[int, list[int]] = {}
        for event in self.events:
            if event["event"] == "rank_started":
                held.setdefault(event["rank"], []).append(event["pid"])
        return held

    def recoveries(self) -> list[dict[str, Any]]:
        """Recovery records."""
        return [event for event in self.events if event["event"] == "recovery"]


def run_job(
    layout: str, faults: list[str] | None = None, *, timeout_s: float = 300.0, popen: Any = subprocess.Popen
) -> FaultedRun:
    """Run the example on 4 ranks and wait for it. The job is terminated at the deadline."""
    import torch  # noqa: F401  (the comparison needs it; fail early)
    from safetensors.torch import load_file

    with tempfile.TemporaryDirectory(prefix="holdfast-campaign-") as name:
        folder = Path(name)
        command = [
            sys.executable, "-m", "holdfast.launcher.cli", "run", "--nproc-per-node", str(WORLD_SIZE),
            "--standbys", "2", "--lease-min", "1.0", "--events", str(folder / "events.jsonl"),
            *OPTIONS.get(layout, []), "--faults", ";".join(faults or []), str(SCRIPT),
            "--preset", "nano", "--steps", str(STEPS), "--microbatches", str(MICROBATCHES), "--microbatch-size", "2",
            "--context", "32", "--validate-every", "16", "--out", str(folder / "state"), *LAYOUTS[layout],
        ]  # fmt: skip
        started = time.monotonic()
        process = popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd=folder
        )
        try:
            output, _ = process.communicate(timeout=timeout_s)
        except subprocess.TimeoutExpired:
            process.terminate()
            output = process.communicate()[0] + f"\n[campaign] the job did not finish within {timeout_s:.0f} s"
        seconds = time.monotonic() - started
        log = folder / "events.jsonl"
        events = [json.loads(line) for line in log.read_text().splitlines()] if log.exists() else []
        state: dict[str, Any] = {}
        for path in sorted((folder / "state").glob("*.safetensors")):
            state |= load_file(path)
        return FaultedRun(process.returncode, output, events, state, seconds)


def verify(run: FaultedRun, reference: FaultedRun, faults: list[str]) -> list[str]:
    """Return a description of each check that the run failed."""
    import torch

    wrong = []
    if run.code:
        wrong.append(f"exit code {run.code}")
    different = [n for n in reference.state if n not in run.state or not torch.equal(run.state[n], reference.state[n])]
    if different or run.state.keys() != reference.state.keys():
        wrong.append(f"{len(different)} of {len(reference.state)} tensors differ, first {different[:1]}")
    hit = Counter(_rank(fault) for fault in faults)
    # If a peer died after the barrier, this rank may not have seen the barrier complete on a busy machine. It is then
    # one step behind the step that its fault names, and the fault does not fire.
    unsure = Counter(_rank(one) for before, one in pairwise(faults) if _during(one) and _after_barrier(before))
    for rank, pids in run.pids().items():
        if not 1 + hit[rank] - unsure[rank] <= len(pids) <= 1 + hit[rank]:
            wrong.append(f"rank {rank} was hit {hit[rank]} times and had {len(pids)} processes")
    return wrong
