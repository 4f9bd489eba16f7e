"""Measure what --audit-every adds to a script's training.

One process trains a decoder, and runs plain and audited steps in a random order. An audited step that takes as long as
r plain ones adds (r - 1) / N to a job that audits one step of N. The comparison of replicas is not included.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Iterator
from typing import Any

import torch

from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.harness.timing import ratio, shuffled_turns
from holdfast.examples.model import PRESETS, build_layers, loss
from holdfast.runtime.base.device.audit import ProductAudit


def measure(preset: str, samples: int, turns: int, every: int) -> dict[str, Any]:
    config = PRESETS[preset]
    model = torch.nn.Sequential(*(make() for make in build_layers(config)))
    optimizer = torch.optim.AdamW(model.parameters())
    tokens = torch.randint(config.vocab, (samples, config.context + 1))
    products = []

    def plain() -> None:
        loss(model(tokens[:, :-1]), tokens[:, 1:]).backward()
        optimizer.step()
        optimizer.zero_grad()

    def audited() -> None:
        with ProductAudit() as audit:
            plain()
        products.append(audit.read().products)

    times = shuffled_turns({"plain": plain, "audited": audited}, turns)
    steps = ratio(times["audited"]["wall"], times["plain"]["wall"])
    line = {"preset": preset, "tokens": samples * config.context, "products": products[-1], "every": every}
    step_ms = round(1e3 * statistics.median(times["plain"]["wall"]), 3)
    return {**line, "step_ms": step_ms, **steps, "percent": round(100 * (steps["ratio"] - 1) / every, 3)}


@row(
    option("--preset", choices=sorted(PRESETS), default="demo", help="model size"),
    option("--samples", type=int, default=16, help="sequences in a step"),
    option("--turns", type=int, default=20, help="measured steps of each kind"),
    option("--every", type=int, default=128, help="the N of --audit-every"),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    torch.set_num_threads(1)
    yield measure(arguments.preset, arguments.samples, arguments.turns, arguments.every)


if __name__ == "__main__":
    exec_row("audit")
