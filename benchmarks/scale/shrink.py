"""Throughput when a rank is lost for good and comes back, on emulated devices: layers that wait for what they cost.

    python benchmarks/scale/shrink.py [--grids 2x2,4x2] [--layer-ms 1.5] [--rounds 3] [--case loss] [--markdown FILE]

Each rank is a device that computes one thing at a time: a layer waits for its forward, twice as long for its backward,
and computes real, small numbers, so two cores show what so many devices would do. One job is measured before the loss,
from it to the next new step, with the layers as they were, divided anew, and with the rank back. Then torchft trains
the same layers (emulated.py, torchft_pipeline.py) and loses the same rank: it drops the whole pipeline, and its part of
the batch. It is installed once, in an environment of its own (environments.py). Ratios are of samples a second, over
Holdfast's before the loss; `over_torchft` is Holdfast's over torchft's, both after it. Prints JSON lines.

Goals: 2x2: at once >= 0.5, within 10 s >= 0.70 (at most 0.75); 4x2: >= 0.82 (at most 0.875); back: >= 0.98; >= 1.35
times torchft's answer. `pause_s`: what the first step under the new partition takes beyond a later one, switch included
(goal 0.3 s). `moving_step`: that step from the end of the switch, while the moments move, over a later one;
`next_steps`: the three after it (goals 1.10). `moved_mb` went from rank to rank. `back_pause_s`: when the rank is back.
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
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

from holdfast.benchmarks.harness.environments import environment
from holdfast.benchmarks.harness.report import Report, add_markdown, shown, spread
from holdfast.benchmarks.recovery.rank_failure import await_line, lines

HERE = Path(__file__).resolve()
ROOT = HERE.parents[1]


LAYERS, MICROBATCHES, LOST_AT, BACK_AT, STEPS = 4, 16, 20, 40, 65
SLOWDOWN, SLOW_AT = 3, 12
DEADLINE_S = 300.0
BALLAST = "SHRINK_LAYER_MB"


# ---- the job -----------------------------------------------------------------------------------------------


def train(arguments: argparse.Namespace) -> None:
    """One rank of it. Rank 0 writes when each step was done, and its processor time until then."""
    from holdfast.benchmarks.harness import emulated
    from holdfast.runtime import Trainer

    from support.scripts.elastic import obey

    device = emulated.Device(arguments.layer_ms / 1e3)
    trainer = Trainer(
        layers=[partial(emulated.Layer, device, float(os.environ.get(BALLAST, "0")))] * arguments.layers,
        loss=emulated.loss,
        optimizer=emulated.adamw,
        data=emulated.Pairs(),
        shuffle=False,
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
                device.forward_s *= SLOWDOWN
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
    layers: int = LAYERS,
    slow_at: int = 0,
) -> Any:
    """Times of the steps, and the event record. `layers`: of each stage."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "holdfast.launcher.cli", "run", "--nproc-per-node", str(stages * replicas)]
        command += ["--min-ranks", "1", "--events", "events.jsonl", str(HERE), "--job", "--stages", str(stages)]
        command += ["--replicas", str(replicas), "--layers", str(layers * stages), "--layer-ms", str(layer_ms)]
        command += ["--microbatches", str(microbatches), "--steps", str(steps), "--orders", json.dumps(orders)]
        command += ["--slow-at", str(slow_at)]
        variables = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONSAFEPATH": "1", "XDG_RUNTIME_DIR": folder}
        subprocess.run(command, cwd=folder, env=variables, check=True, timeout=DEADLINE_S, capture_output=True)
        found = [[json.loads(line) for line in Path(folder, name).read_text().splitlines()]
                 for name in ("steps.jsonl", "events.jsonl")]  # fmt: skip
    return found


def step_s(times: dict[int, int], first: int, last: int) -> float:
    """Median time of the steps after `first`, up to `last`."""
    each = [(times[b] - times[a]) / 1e9 for a, b in pairwise(range(first, last + 1))]
    return statistics.median(each)


def torchft(stages: int, replicas: int, layer_ms: float) -> tuple[float, float, float]:
    """Samples a second before and after SIGKILL to the last rank, and seconds from that to the next step."""
    each = MICROBATCHES // replicas
    command = [str(environment("torchft")), str(HERE.with_name("torchft_pipeline.py")), f"--stages={stages}"]
    command += [f"--replicas={replicas}", f"--layers={LAYERS}", f"--microbatches={each}", f"--layer-ms={layer_ms}"]
    command += [f"--layer-mb={os.environ.get(BALLAST, '0')}"]
    with tempfile.TemporaryDirectory() as folder, Path(folder, "log").open("w+", errors="replace") as log:
        start = partial(subprocess.Popen, cwd=folder, env=os.environ | {"OMP_NUM_THREADS": "1"}, stdout=log, stderr=log)
        ranks = [start([*command, f"--rank={rank}"]) for rank in range(stages * replicas)]
        path = Path(folder, "steps.jsonl")
        done = partial(await_line, path, process=ranks[0])
        try:
            first = done(lambda line: line["replicas"] == replicas)["step"]
            last = done(lambda line: line["replicas"] == replicas and line["step"] >= first + LOST_AT)["step"]
            killed_ns = time.monotonic_ns()
            # The rest of its pipeline too, without the moment that torchrun would take to end it.
            for rank in reversed(ranks[-stages:]):
                rank.kill()
            after = done(lambda line: line["replicas"] < replicas and line["ns"] > killed_ns)
            end = done(lambda line: line["step"] >= after["step"] + BACK_AT - LOST_AT)["step"]
        except RuntimeError as error:
            log.seek(0)
            raise RuntimeError(f"{log.read()[-2000:]}\ntorchft: {error}") from None
        finally:
            for rank in ranks:
                rank.kill()
                rank.wait()
        times = {line["step"]: line["ns"] for line in lines(path)}
    whole_s, dropped_s = step_s(times, first + 5, last), step_s(times, after["step"] + 1, end)
    return each * replicas / whole_s, each * (replicas - 1) / dropped_s, (after["ns"] - killed_ns) / 1e9


def measure(stages: int, replicas: int, layer_ms: float) -> dict[str, float]:
    """One job that loses its last rank, and gets it back; then torchft with the same loss."""
    lost = stages * replicas - 1
    orders = {LOST_AT: f"gone {lost}", BACK_AT: f"back {lost},await {lost}"}
    steps, events = run(stages, replicas, layer_ms, MICROBATCHES, STEPS, orders)
    times = {step: at for step, at, _ in steps}
    (recovery,) = [event for event in events if event["event"] == "recovery"]
    over = [event for event in events if event["event"] == "repartition"]
    divided, back = over[0]["first_step"], over[-1]["first_step"]
    before = step_s(times, 5, LOST_AT - 1)
    whole, dropped, next_step_s = torchft(stages, replicas, layer_ms)
    after = step_s(times, divided + 1, BACK_AT - 1)
    return {
        "step_s": before,
        "recovery_ms": recovery["total_ms"],
        "at_once": before / ((times[divided - 1] - times[recovery["first_step"]]) / 1e9)
        if divided - 1 > recovery["first_step"]
        else float("nan"),
        "divided_after_s": (times[divided] - times[recovery["first_step"]]) / 1e9,
        "pause_s": (times[divided] - times[divided - 1]) / 1e9 - after,
        "moving_step": over[0]["resume_ms"] / 1e3 / after,
        "moved_mb": over[0]["sources"].get("peer", {}).get("bytes", 0) / 1e6,
        "next_steps": (times[divided + 3] - times[divided]) / 3e9 / after,
        "divided": before / after,
        "back": before / step_s(times, back + 1, STEPS),
        "back_pause_s": (times[back] - times[back - 1]) / 1e9 - step_s(times, back + 1, STEPS),
        "torchft_before": whole * before / MICROBATCHES,
        "torchft_recovery_ms": next_step_s * 1e3,
        "torchft": dropped * before / MICROBATCHES,
        "over_torchft": MICROBATCHES / after / dropped,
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
    parser.add_argument("--layer-mb", type=float, default=0.0, help="trained weights of a layer; moments: twice that")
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
