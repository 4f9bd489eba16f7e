"""Throughput when a rank is lost for good and comes back, on emulated devices: layers that wait for what they cost.

    python benchmarks/shrink.py [--grids 2x2,4x2] [--layer-ms 1.5] [--rounds 3] [--case loss] [--markdown FILE]

Each rank is a device that computes one thing at a time: a layer waits for its forward, twice as long for its backward,
and computes real, small numbers, so two cores show what so many devices would do. One job is measured before the loss,
from it to the next new step, with the layers as they were, divided anew, and with the rank back. Beside it, as torchft
answers the same loss: the whole pipeline is dropped, and its part of the batch; that is measured as a job with one
replica less and as much less to do. Ratios are of samples a second. Prints JSON lines.

Goals: 2x2: at once >= 0.5, within 10 s >= 0.70 (at most 0.75); 4x2: >= 0.82 (at most 0.875); back: >= 0.98; >= 1.35
times torchft's answer. Layers move inside the switch: `pause_s` is what that step takes beyond a step (goal 0.3 s), and
`next_steps` the time of the three after it over that of later ones (goal 1.10). `back_cpu` is rank 0's processor time a
step once the rank is back, over that before the loss.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve()
ROOT = HERE.parents[1]
sys.path[:0] = [str(HERE.parent), str(ROOT / "tests" / "helpers" / "scripts")]

from table import Report, add_markdown, shown, spread

MICROBATCHES, LOST_AT, BACK_AT, STEPS = 16, 20, 40, 65
SLOWDOWN, SLOW_AT = 3, 12
DEADLINE_S = 300.0
BALLAST = "SHRINK_LAYER_MB"


# ---- the job -----------------------------------------------------------------------------------------------


def train(arguments: argparse.Namespace) -> None:
    """One rank of it. Rank 0 writes when each step was done, and its processor time until then."""
    import torch
    from elastic import obey
    from torch import nn

    from holdfast.runtime import Trainer

    forward_s = arguments.layer_ms / 1e3

    class Busy(torch.autograd.Function):
        """The same tensor, later."""

        @staticmethod
        def forward(ctx: Any, tensor: torch.Tensor) -> torch.Tensor:
            time.sleep(forward_s)
            return tensor.clone()

        @staticmethod
        def backward(ctx: Any, *gradients: Any) -> Any:
            time.sleep(2 * forward_s)
            return gradients[0]

    class Layer(nn.Module):
        """Computes next to nothing, and takes its time."""

        def __init__(self) -> None:
            super().__init__()
            self.linear = nn.Linear(8, 8)
            if size := int(float(os.environ.get(BALLAST, "0")) * 1e6 / 4):
                self.ballast = nn.Parameter(torch.randn(size), requires_grad=False)

        def forward(self, h: torch.Tensor) -> torch.Tensor:
            slow: torch.Tensor = Busy.apply(self.linear(h))  # type: ignore[no-untyped-call]
            return h + torch.tanh(slow)

    class Pairs:
        def __len__(self) -> int:
            return 4096

        def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
            return torch.full((8,), index / 4096), torch.ones(8)

    trainer = Trainer(
        layers=[Layer] * arguments.layers,
        loss=nn.functional.mse_loss,
        optimizer=lambda parameters: torch.optim.AdamW(parameters),
        data=Pairs(),
        microbatch_size=1,
        microbatches=arguments.microbatches,
        stages=arguments.stages,
        replicas=arguments.replicas,
    )
    orders = json.loads(arguments.orders)
    with Path("steps.jsonl").open("a") as log:
        for step in trainer.steps(until=arguments.steps):
            if trainer.rank == 0 and str(step.number) in orders:
                obey(orders[str(step.number)])
            if step.number == arguments.slow_at and trainer.rank == 1:
                forward_s *= SLOWDOWN
            step.run()
            if trainer.rank == 0:
                print(json.dumps([step.number, time.monotonic_ns(), time.process_time_ns()]), file=log, flush=True)


# ---- the measurement ---------------------------------------------------------------------------------------


def run(
    stages: int,
    replicas: int,
    layer_ms: float,
    microbatches: int,
    steps: int,
    orders: dict[int, str],
    *,
    layers: int = 4,
    slow_at: int = 0,
) -> Any:
    """Times of the steps, and the event record. `layers`: of each stage."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "holdfast.launcher.cli", "run", "--nproc-per-node", str(stages * replicas)]
        command += ["--min-ranks", "1", "--events", "events.jsonl", str(HERE), "--job", "--stages", str(stages)]
        command += ["--replicas", str(replicas), "--layers", str(layers * stages), "--layer-ms", str(layer_ms)]
        command += ["--microbatches", str(microbatches), "--steps", str(steps), "--orders", json.dumps(orders)]
        command += ["--slow-at", str(slow_at)]
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONSAFEPATH": "1", "XDG_RUNTIME_DIR": folder}
        subprocess.run(command, cwd=folder, env=environment, check=True, timeout=DEADLINE_S, capture_output=True)
        found = [[json.loads(line) for line in Path(folder, name).read_text().splitlines()]
                 for name in ("steps.jsonl", "events.jsonl")]  # fmt: skip
    return found


def step_s(times: dict[int, int], first: int, last: int) -> float:
    """Median time of the steps after `first`, up to `last`."""
    each = [(times[b] - times[a]) / 1e9 for a, b in pairwise(range(first, last + 1))]
    return statistics.median(each)


def measure(stages: int, replicas: int, layer_ms: float) -> dict[str, float]:
    """One job that loses its last rank, and gets it back."""
    lost = stages * replicas - 1
    orders = {LOST_AT: f"gone {lost}", BACK_AT: f"back {lost},await {lost}"}
    steps, events = run(stages, replicas, layer_ms, MICROBATCHES, STEPS, orders)
    times, cpu = ({row[0]: row[column] for row in steps} for column in (1, 2))
    (recovery,) = [event for event in events if event["event"] == "recovery"]
    over = [event for event in events if event["event"] == "repartition"]
    divided, back = over[0]["first_step"], over[-1]["first_step"]
    before = step_s(times, 5, LOST_AT - 1)
    alone, _ = run(stages, replicas - 1, layer_ms, MICROBATCHES * (replicas - 1) // replicas, 12, {})
    dropped = step_s({step: at for step, at, _ in alone}, 3, 12)
    halves = (replicas - 1) / replicas
    after = step_s(times, divided + 1, BACK_AT - 1)
    return {
        "step_s": before,
        "recovery_ms": recovery["total_ms"],
        "at_once": before / ((times[divided - 1] - times[recovery["first_step"]]) / 1e9)
        if divided - 1 > recovery["first_step"]
        else float("nan"),
        "divided_after_s": (times[divided] - times[recovery["first_step"]]) / 1e9,
        "pause_s": (times[divided] - times[divided - 1]) / 1e9 - after,
        "next_steps": (times[divided + 3] - times[divided]) / 3e9 / after,
        "divided": before / after,
        "back": before / step_s(times, back + 1, STEPS),
        "back_cpu": step_s(cpu, back + 1, STEPS) / step_s(cpu, 5, LOST_AT - 1),
        "torchft": halves * before / dropped,
        "over_torchft": dropped / after / halves,
    }


def beside_control(stages: int, replicas: int, layer_ms: float) -> dict[str, float]:
    """`back` against a job that lost nobody and runs at the same moment: the machine's own drift is in both."""
    lost = stages * replicas - 1
    orders = {3: f"gone {lost}", 9: f"back {lost},await {lost}"}
    with ThreadPoolExecutor() as pool:
        control = pool.submit(run, stages, replicas, layer_ms, MICROBATCHES, 55, {})
        steps, events = run(stages, replicas, layer_ms, MICROBATCHES, 45, orders)
    back = [event["first_step"] for event in events if event["event"] == "repartition"][-1]
    ours, theirs = [at for step, at, _ in steps if step > back], [at for _, at, _ in control.result()[0]]
    begin, end = max(ours[0], theirs[0]), min(ours[-1], theirs[-1])
    each = [[b - a for a, b in pairwise(times) if begin <= a and b <= end] for times in (theirs, ours)]
    return {"back": statistics.median(each[0]) / statistics.median(each[1]), "steps_compared": len(each[1])}


def straggle(stages: int, replicas: int, layer_ms: float) -> dict[str, float]:
    """One job whose rank 1 becomes SLOWDOWN times as slow."""
    last = SLOW_AT + 30
    steps, events = run(stages, replicas, layer_ms, MICROBATCHES, last, {}, slow_at=SLOW_AT)
    times = {step: at for step, at, _ in steps}
    over = [event["first_step"] for event in events if event["event"] == "repartition"]
    before = step_s(times, 3, SLOW_AT - 1)
    return {
        "slow": before / step_s(times, SLOW_AT, over[0] - 1),
        "rebalanced_after_s": (times[over[0]] - times[SLOW_AT - 1]) / 1e9,
        "rebalanced": before / step_s(times, over[0], last),
        "limit": 1 - (1 - 1 / SLOWDOWN) / (stages * replicas),
        "changes": len(over),
    }


CASES = {
    "loss": (measure, "A rank is lost for good, and comes back"),
    "back": (beside_control, "A job that has grown back, beside one that lost nobody"),
    "straggler": (straggle, "A rank becomes slow"),
}


def main() -> int:
    """Measure the grids in turn."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--grids", default="2x2,4x2", help="stages x replicas")
    parser.add_argument("--layer-ms", type=float, default=1.5, help="forward of one layer")
    parser.add_argument("--layer-mb", type=float, default=0.0, help="frozen state of a layer, which has to move too")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--case", choices=CASES, default="loss")
    parser.add_argument("--job", action="store_true", help=argparse.SUPPRESS)
    for name in ("stages", "replicas", "layers", "microbatches", "steps", "slow-at"):
        parser.add_argument(f"--{name}", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--orders", default="{}", help=argparse.SUPPRESS)
    add_markdown(parser)
    arguments = parser.parse_args()
    if arguments.job:
        train(arguments)
        return 0
    os.environ[BALLAST] = str(arguments.layer_mb)
    case, title = CASES[arguments.case]
    report = Report(arguments.markdown, title)
    grids = [tuple(map(int, grid.split("x"))) for grid in arguments.grids.split(",")]
    rounds: dict[tuple[int, ...], list[dict[str, float]]] = {grid: [] for grid in grids}
    for _ in range(arguments.rounds):
        for stages, replicas in grids:
            found = case(stages, replicas, arguments.layer_ms)
            rounds[stages, replicas].append(found)
            report.line({"stages": stages, "replicas": replicas, **{name: round(v, 3) for name, v in found.items()}})
    names = list(next(iter(rounds.values()))[0])
    rows = [[f"{s}x{r}", *(shown(spread([one[name] for one in found])) for name in names)]
            for (s, r), found in rounds.items()]  # fmt: skip
    report.table(["stages x replicas", *names], rows, "Ratios are of samples a second without the fault.")
    report.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
