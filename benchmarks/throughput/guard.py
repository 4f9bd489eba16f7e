"""Measure what the guard against bad steps adds to a healthy step of the Trainer.

Two jobs train the same decoder and take turns. One is unchanged. The other records no checksums and does not scan its
snapshots. The ratio of their step times is noisy at the level of one percent, so a third job also measures the CPU time
inside the guard's functions, as a share of the CPU time of its ranks.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import json
import statistics
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

import torch

from holdfast.benchmarks.harness.launch import job_command
from holdfast.benchmarks.harness.lockstep import Gate, Job
from holdfast.examples.model import PRESETS, build_layers, loss
from holdfast.runtime import Trainer
from holdfast.runtime.pipeline.evidence import Evidence
from holdfast.runtime.snapshot.finite import FiniteCheck
from holdfast.runtime.testing.report import BenchmarkReport, add_output_options, format_spread, spread
from holdfast.runtime.trainer import engine
from holdfast.runtime.trainer import step as step_module

SCRIPT = "benchmarks.throughput.guard"
WARM_STEPS = 2
LAYOUTS = {"PP=2": 1, "DP=2": 2}
"""The number of replicas among two ranks."""
TIMED = {
    "checksums": [(Evidence, name) for name in ("__init__", "checksum", "tied", "final")] + [(engine.Engine, "judge")],
    "scan": [(FiniteCheck, "nonfinite")],
}


def time_guard(spent_s: Counter[str]) -> None:
    """Add the CPU time of every call of the guard's functions to `spent_s`."""

    def timed(part: str, function: Any) -> Any:
        @functools.wraps(function)
        def call(*arguments: Any, **named: Any) -> Any:
            began = time.thread_time()
            result = function(*arguments, **named)
            spent_s[part] += time.thread_time() - began
            return result

        return call

    for part, places in TIMED.items():
        for owner, name in places:
            setattr(owner, name, timed(part, getattr(owner, name)))


def rank_main(mode: str, preset: str, replicas: str, folder: str) -> None:
    """Train for as long as the benchmark allows. `mode` is "guarded", "bare" or "timed"."""
    spent_s, config = Counter[str](), PRESETS[preset]
    if mode == "bare":
        step_module.Evidence = lambda step, injector: None
        FiniteCheck.nonfinite = lambda self, entries, mark=None, by_design=None: []
    elif mode == "timed":
        time_guard(spent_s)
    tokens = torch.randint(config.vocab, (1024, config.context + 1), generator=torch.Generator().manual_seed(0))
    trainer = Trainer(
        layers=build_layers(config),
        loss=loss,
        optimizer=torch.optim.AdamW,
        data=torch.utils.data.TensorDataset(tokens[:, :-1], tokens[:, 1:]),
        microbatch_size=4,
        microbatches=8,
        replicas=int(replicas),
    )
    gate, last_loss = Gate(), None
    for step in trainer.steps(until=sys.maxsize >> 32):
        if not gate.wait(step.number - 1, last_loss):
            break
        began = time.process_time()
        last_loss = step.run().loss
        spent_s["step"] += time.process_time() - began
        if step.number == WARM_STEPS:
            spent_s.clear()
        if mode == "timed":
            Path(folder, f"{trainer.rank}.json").write_text(json.dumps(spent_s))


def measure(layout: str, preset: str, turns: int, steps: int) -> dict[str, Any]:
    """Run the three jobs of one layout."""
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        jobs = {}
        for mode in ("guarded", "bare", "timed"):
            command = job_command(SCRIPT, "--rank", mode, preset, LAYOUTS[layout], folder, ranks=2)
            jobs[mode] = stack.enter_context(contextlib.closing(Job(command, 2)))
            jobs[mode].advance(WARM_STEPS)
        ratios = []
        for turn in range(turns):
            order = ("guarded", "bare") if turn % 2 else ("bare", "guarded")
            seconds = {mode: statistics.median(jobs[mode].advance(steps)) for mode in order}
            ratios.append(seconds["guarded"] / seconds["bare"])
        if jobs["guarded"].losses() != jobs["bare"].losses():
            raise RuntimeError("the guard changed the losses")
        jobs["timed"].advance(2 * steps)
        spent_s = sum((Counter(json.loads(path.read_text())) for path in Path(folder).iterdir()), Counter[str]())
    own = {f"{part}_ms": round(1e3 * spent_s[part] / (2 * steps), 3) for part in (*TIMED, "step")}
    percent = round(100 * sum(spent_s[part] for part in TIMED) / spent_s["step"], 3)
    return {"layout": layout, "preset": preset, "ratio": spread(ratios), **own, "percent": percent}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--preset", choices=sorted(PRESETS), default="demo", help="model size")
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, default=list(LAYOUTS))
    parser.add_argument("--turns", type=int, default=8, help="turns of each job")
    parser.add_argument("--steps", type=int, default=3, help="steps in a turn")
    add_output_options(parser)
    arguments = parser.parse_args()
    report, rows = BenchmarkReport.from_options(arguments, "Cost of the guard against bad steps"), []
    for layout in arguments.layouts:
        report.line(line := measure(layout, arguments.preset, arguments.turns, arguments.steps))
        own = [line[key] for key in ("checksums_ms", "scan_ms", "step_ms", "percent")]
        rows.append([layout, format_spread(line["ratio"]), *own])
    report.table(["layout", "step time, of bare", "checksums, ms", "scan, ms", "step, CPU ms", "guard, %"], rows)
    report.close()


if __name__ == "__main__":
    rank_main(*sys.argv[2:]) if sys.argv[1:2] == ["--rank"] else main()
