"""Measure what the check for non-finite state adds to a healthy step under protect().

One process trains a decoder with a snapshot after every step. The result is the CPU time inside the guard, in the main
thread and the copy thread, as a share of the CPU time of the process. It falls with the number of tokens in a step.
"""

from __future__ import annotations

import argparse
import atexit
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

import torch

import holdfast
from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.examples.model import PRESETS, build_layers, loss
from holdfast.runtime.protect.guard.guard import Guard

WARM_STEPS: Final = 2
THREADS: Final = {"updating": "main", "committing": "main", "_admits": "copy"}


def time_method(name: str, spent_s: Counter[str]) -> None:
    """Add the CPU time of each call of the guard's method to its thread's entry in `spent_s`."""
    method = getattr(Guard, name)

    def timed(*arguments: Any, **named: Any) -> Any:
        began = time.thread_time()
        result = method(*arguments, **named)
        spent_s[THREADS[name]] += time.thread_time() - began
        return result

    setattr(Guard, name, timed)


def measure(preset: str, samples: int, steps: int, folder: str) -> dict[str, Any]:
    """Train for that many steps after the warm-up. Snapshots need `folder`, since there is no launcher."""
    spent_s, config, began = Counter[str](), PRESETS[preset], 0.0
    for name in THREADS:
        time_method(name, spent_s)
    model = torch.nn.Sequential(*(make() for make in build_layers(config)))
    optimizer = torch.optim.AdamW(model.parameters())
    tokens = torch.randint(config.vocab, (samples, config.context + 1))
    run = holdfast.protect(model, optimizer, checkpoint_dir=folder)
    for step in run.steps(WARM_STEPS + steps):
        if step == WARM_STEPS:
            spent_s.clear()
            began = time.process_time()
        loss(model(tokens[:, :-1]), tokens[:, 1:]).backward()
        optimizer.step()
        optimizer.zero_grad()
    spent_s["step"] = time.process_time() - began
    times = {f"{part}_ms": round(1e3 * spent_s[part] / steps, 3) for part in ("main", "copy", "step")}
    percent = round(100 * (spent_s["main"] + spent_s["copy"]) / spent_s["step"], 3)
    return {"preset": preset, "tokens": samples * config.context, **times, "percent": percent}


@row(
    option("--preset", choices=sorted(PRESETS), default="demo", help="model size"),
    option("--samples", type=int, default=16, help="sequences in a step"),
    option("--steps", type=int, default=20, help="measured steps"),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    torch.set_num_threads(1)
    atexit.register(shutil.rmtree, folder := tempfile.mkdtemp())  # Runs after the final checkpoint is written.
    yield measure(arguments.preset, arguments.samples, arguments.steps, folder)


if __name__ == "__main__":
    exec_row("protect_guard")
