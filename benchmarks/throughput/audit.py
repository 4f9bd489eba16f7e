"""Measure what --audit-every and the comparison of replicas add to a script's training.

audit: One process trains a decoder, and runs plain and audited steps in a random order. The latter include the checksum
of the replica. An audited step that takes as long as r plain ones adds (r - 1) / N to a job that audits one step of N.

replicas: Two DDP jobs with a checkpoint folder snapshot every step, and take turns. In one, the comparison is removed.

Goals: at most 1% for N = 128, and no cost of the comparison in steps without a checkpoint.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Iterator
from typing import Any

import torch

from holdfast.benchmarks.harness.launch import HOLDFAST_RUN, job_command
from holdfast.benchmarks.harness.lockstep import Job
from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.harness.timing import alternating_turns, ratio, shuffled_turns
from holdfast.examples.model import PRESETS, build_layers, loss
from holdfast.runtime.base.device.audit import ProductAudit
from holdfast.runtime.base.snapshot.replica_check import replica_checksum
from holdfast.runtime.base.state.owner import Entry

LAUNCHER = (
    *HOLDFAST_RUN,
    "--standalone",
    "--standbys",
    "0",
    "--checkpoint-dir",
    "saved",
    "--checkpoint-every",
    "999999",
)
WARM_STEPS = 40
BLOCK_STEPS = 20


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
        tensors = [*model.parameters(), *(tensor for state in optimizer.state.values() for tensor in state.values())]
        replica_checksum(Entry(str(number), "weight", tensor) for number, tensor in enumerate(tensors))

    times = shuffled_turns({"plain": plain, "audited": audited}, turns)
    steps = ratio(times["audited"]["wall"], times["plain"]["wall"])
    line = {"preset": preset, "tokens": samples * config.context, "products": products[-1], "every": every}
    step_ms = round(1e3 * statistics.median(times["plain"]["wall"]), 3)
    return {**line, "step_ms": step_ms, **steps, "percent": round(100 * (steps["ratio"] - 1) / every, 3)}


def measure_replicas(turns: int) -> dict[str, Any]:
    def started(*options: str) -> Job:
        return Job(job_command("benchmarks.throughput.replicas_rank", *options, ranks=2, launcher=LAUNCHER), 2)

    with started() as compared, started("--without") as without:
        jobs = {"compared": compared, "without": without}
        for job in jobs.values():
            job.advance(WARM_STEPS)
        times = alternating_turns(jobs, turns, lambda name: sum(jobs[name].advance(BLOCK_STEPS)))
    step_ms = round(1e3 * statistics.median(times["without"]) / BLOCK_STEPS, 3)
    return {"step_ms": step_ms, **ratio(times["compared"], times["without"])}


@row(
    option("--preset", choices=sorted(PRESETS), default="demo", help="model size"),
    option("--samples", type=int, default=16, help="sequences in a step"),
    option("--turns", type=int, default=20, help="measured turns of each side"),
    option("--every", type=int, default=128, help="the N of --audit-every"),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    torch.set_num_threads(1)
    yield {"contest": "audit", **measure(arguments.preset, arguments.samples, arguments.turns, arguments.every)}
    yield {"contest": "replicas", **measure_replicas(arguments.turns)}


if __name__ == "__main__":
    exec_row("audit")
