"""Measure throughput on emulated devices when a rank is lost permanently and later returns.

Each rank emulates a device: its layers sleep for their compute time, so two cores can emulate many devices. One job is
measured before the failure, right after it, after the layers are repartitioned, and after the rank returns. Then
torchft, installed in its own environment, trains the same layers and loses the same rank. It drops that rank's entire
pipeline and its part of the batch.

Throughputs are relative to Holdfast's before the failure:

    at_once        before repartitioning; goal for 2x2: 0.5
    divided        after repartitioning; goals: 0.70 within 10 s for 2x2 (ideal 0.75), 0.82 for 4x2 (ideal 0.875)
    back           after the rank has returned; goal: 0.98

Other figures:

    over_torchft   Holdfast's throughput over torchft's, both after the failure; goal: 1.35
    pause_s        extra time of the first step after repartitioning, including the switch; goal: 0.3 s
    back_pause_s   the same when the rank returns
    moving_step    that step without the switch, while optimizer state moves, over a later step; goal: 1.10
    next_steps     the following three steps over a later step; goal: 1.10
    moved_mb       state transferred between ranks
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise

from holdfast.benchmarks.harness.environments import environment
from holdfast.benchmarks.harness.launch import job_command, script_path
from holdfast.benchmarks.harness.logged import Entry, LoggedJob, log_step
from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.testing.report import lines
from holdfast.launcher.coordinator_client import ControlClient

LAYERS, MICROBATCHES, LOST_AT, BACK_AT, STEPS = 4, 16, 20, 40, 65
SLOWDOWN, SLOW_AT = 3, 12
DEADLINE_S = 300.0
BALLAST = "SHRINK_LAYER_MB"


# ---- the job -----------------------------------------------------------------------------------------------


def request(action: str, rank: int) -> None:
    """Ask the job's coordinator to remove a rank permanently ("gone"), or to bring it back and wait for it."""
    with ControlClient(os.environ["HOLDFAST_COORDINATOR"], os.environ["HOLDFAST_TOKEN"]) as client:
        if action == "gone":
            assert client.inject(rank, action, 0, 10.0)
            return
        refused, _ = client.drain(str(rank), 10.0, undo=True)
        assert not refused, refused
        deadline = time.monotonic() + DEADLINE_S
        while not client.status(10.0)["ranks"][rank]["connected"]:
            assert time.monotonic() < deadline, f"rank {rank} did not return"
            time.sleep(0.02)


def train(arguments: argparse.Namespace) -> None:
    """Run one rank. Rank 0 logs the wall time and its own CPU time at the end of each step."""
    from holdfast.benchmarks.harness import emulated
    from holdfast.runtime import Trainer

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
    for step in trainer.steps(until=arguments.steps):
        if trainer.rank == 0 and str(step.number) in arguments.orders:
            request(*arguments.orders[str(step.number)])
        if step.number == arguments.slow_at and trainer.rank == 1:
            device.forward_s *= SLOWDOWN
        step.run()
        if trainer.rank == 0:
            log_step(0, step.number, cpu_ns=time.process_time_ns())


# ---- the measurement ---------------------------------------------------------------------------------------


def run(
    stages: int,
    replicas: int,
    layer_ms: float,
    microbatches: int,
    steps: int,
    orders: dict[int, tuple[str, int]],
    *,
    layers: int = LAYERS,
    slow_at: int = 0,
) -> tuple[list[Entry], list[Entry]]:
    """Run a job with `layers` layers per stage. Returns its step log and its events."""
    layout = {"stages": stages, "replicas": replicas, "layers": layers * stages, "microbatches": microbatches}
    settings = json.dumps({**layout, "layer_ms": layer_ms, "steps": steps, "orders": orders, "slow_at": slow_at})
    options = ["--min-ranks", 1, "--events", "events.jsonl"]
    command = job_command("benchmarks.scale.shrink", settings, ranks=stages * replicas, options=options)
    with LoggedJob() as job:
        job.start(command, {"XDG_RUNTIME_DIR": str(job.folder)})
        job.finish()
        return job.steps(), lines(job.folder / "events.jsonl")


def times_of(steps: list[Entry], clock: str = "ns") -> dict[int, int]:
    return {step["step"]: step[clock] for step in steps}


def step_s(times: dict[int, int], first: int, last: int) -> float:
    """Median time of the steps after `first`, up to `last`."""
    each = [(times[b] - times[a]) / 1e9 for a, b in pairwise(range(first, last + 1))]
    return statistics.median(each)


def torchft(stages: int, replicas: int, layer_ms: float) -> tuple[float, float, float]:
    """Return torchft's samples per second before and after the last rank is killed, and its recovery time."""
    each = MICROBATCHES // replicas
    command = [environment("torchft"), script_path("benchmarks.baselines.torchft_pipeline")]
    sizes = {"layers": LAYERS, "microbatches": each, "layer_ms": layer_ms, "layer_mb": float(os.environ[BALLAST])}
    with LoggedJob() as job:
        for rank in range(stages * replicas):
            job.start([*command, json.dumps({"rank": rank, "stages": stages, **sizes})])
        first = job.await_step(lambda line: line["replicas"] == replicas)["step"]
        last = job.await_step(lambda line: line["replicas"] == replicas and line["step"] >= first + LOST_AT)["step"]
        killed_ns = time.monotonic_ns()
        # Kill the rest of its pipeline too, without the delay that torchrun would add.
        for rank in reversed(job.launchers[-stages:]):
            rank.kill()
        after = job.await_step(lambda line: line["replicas"] < replicas and line["ns"] > killed_ns)
        end = job.await_step(lambda line: line["step"] >= after["step"] + BACK_AT - LOST_AT)["step"]
        times = times_of(job.steps())
    whole_s, dropped_s = step_s(times, first + 5, last), step_s(times, after["step"] + 1, end)
    return each * replicas / whole_s, each * (replicas - 1) / dropped_s, (after["ns"] - killed_ns) / 1e9


def measure(stages: int, replicas: int, layer_ms: float) -> dict[str, float]:
    """Measure a job that loses its last rank and gets it back, then torchft with the same failure."""
    lost = stages * replicas - 1
    orders = {LOST_AT: ("gone", lost), BACK_AT: ("back", lost)}
    steps, events = run(stages, replicas, layer_ms, MICROBATCHES, STEPS, orders)
    times = times_of(steps)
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
    """Measure `back` against a concurrent job without failures, so that the machine's drift affects both."""
    lost = stages * replicas - 1
    orders = {3: ("gone", lost), 9: ("back", lost)}
    with ThreadPoolExecutor() as pool:
        control = pool.submit(run, stages, replicas, layer_ms, MICROBATCHES, 55, {})
        steps, events = run(stages, replicas, layer_ms, MICROBATCHES, 45, orders)
    back = [event["first_step"] for event in events if event["event"] == "repartition"][-1]
    ours = [step["ns"] for step in steps if step["step"] > back]
    theirs = [step["ns"] for step in control.result()[0]]
    begin, end = max(ours[0], theirs[0]), min(ours[-1], theirs[-1])
    each = [[b - a for a, b in pairwise(times) if begin <= a and b <= end] for times in (theirs, ours)]
    return {"back": statistics.median(each[0]) / statistics.median(each[1]), "steps_compared": len(each[1])}


def straggle(stages: int, replicas: int, layer_ms: float) -> dict[str, float]:
    """Measure a job whose rank 1 becomes SLOWDOWN times slower."""
    last = SLOW_AT + 30
    steps, events = run(stages, replicas, layer_ms, MICROBATCHES, last, {}, slow_at=SLOW_AT)
    times = times_of(steps)
    over = [event["first_step"] for event in events if event["event"] == "repartition"]
    before = step_s(times, 3, SLOW_AT - 1)
    return {
        "slow": before / step_s(times, SLOW_AT, over[0] - 1),
        "rebalanced_after_s": (times[over[0]] - times[SLOW_AT - 1]) / 1e9,
        "rebalanced": before / step_s(times, over[0], last),
        "limit": 1 - (1 - 1 / SLOWDOWN) / (stages * replicas),
        "changes": len(over),
    }


CASES = {"loss": measure, "back": beside_control, "straggler": straggle}


@row(
    option("--grids", default="2x2,4x2", help="stages x replicas"),
    option("--layer-ms", type=float, default=1.5, help="duration of one layer's forward pass"),
    option("--layer-mb", type=float, default=0.0, help="weights per layer; the optimizer state is twice as large"),
    option("--rounds", type=int, default=3),
    option("--case", choices=CASES, default="loss"),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    os.environ[BALLAST] = str(arguments.layer_mb)
    for grid in arguments.grids.split(",") * arguments.rounds:
        stages, replicas = map(int, grid.split("x"))
        figures = CASES[arguments.case](stages, replicas, arguments.layer_ms)
        yield {"stages": stages, "replicas": replicas, **{name: round(value, 3) for name, value in figures.items()}}


if __name__ == "__main__":
    if "RANK" not in os.environ:
        exec_row("shrink")
    train(argparse.Namespace(**json.loads(sys.argv[1])))
