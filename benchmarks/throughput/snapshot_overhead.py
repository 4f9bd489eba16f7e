"""Compare the step time with a snapshot of every step to the step time without snapshots, in the same processes.

By default four ranks run on this host. With --hosts, one rank runs on each emulated host (needs root), and the other
hosts store the parity of its snapshots. Snapshots are switched on and off in blocks of 8 steps, of which the first two
are not counted. A round has one block of each kind in a seeded order, and yields the ratio of their median steps.

A snapshot costs at least one memcpy, so the goal on one host is ratio <= 1 + 1.5 x (memcpy time of the state / step
time) + 0.01. The memcpy is measured in the same run, on one thread with warm pages, for the state of all ranks. Several
hosts have no goal: they share the cores here, so the parity work of all of them adds to the step time.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from holdfast.benchmarks.harness.hosts import host_folder, start_job
from holdfast.benchmarks.harness.launch import job_command
from holdfast.launcher.chaos.namespaces import EmulatedHosts
from holdfast.runtime.testing.report import BenchmarkReport, add_output_options, spread

BLOCK, SETTLE = 8, 2


def rank_main(arguments: argparse.Namespace) -> None:
    import torch

    from holdfast.examples.model import PRESETS, build_layers, loss
    from holdfast.examples.text import TextDataset, load_tokens
    from holdfast.runtime import Trainer

    cfg = PRESETS[arguments.preset]
    trainer = Trainer(
        layers=build_layers(cfg),
        loss=loss,
        optimizer=lambda parameters: torch.optim.AdamW(parameters, lr=1e-3),
        data=TextDataset(load_tokens(), cfg.context, "train", 0),
        microbatch_size=1,
        microbatches=4,
    )
    chance = random.Random(0)
    blocks = [on for _ in range(arguments.steps // (2 * BLOCK)) for on in chance.sample((True, False), 2)]
    times: list[list[float]] = [[] for _ in blocks]
    kept = -1
    lost = unprotected = 0
    warm = 6
    for step in trainer.steps(until=warm + BLOCK * len(blocks)):
        index, position = divmod(step.number - 1 - warm, BLOCK)
        on = blocks[index] if index >= 0 else True
        # A snapshot of step s overlaps step s+1: the switch takes effect one step before the block.
        following = divmod(step.number - warm, BLOCK)[0]
        coming = blocks[following] if 0 <= following < len(blocks) else True
        trainer._worker.snapshots.every = 1 if coming else 1 << 60
        result = step.run()
        if index >= 0 and position >= SETTLE:
            times[index].append(result.seconds)
            if on:
                lost += result.snapshot_step != step.number - 1
                unprotected += trainer._worker.snapshots.durability.protected < step.number - 1
        kept = result.snapshot_step
    state = sum(t.numel() * t.element_size() for t in trainer.final_state().values())
    source = torch.ones(state // 4)
    target = torch.empty_like(source)
    copies = []
    for _ in range(12):
        started = time.perf_counter()
        target.copy_(source)
        copies.append(time.perf_counter() - started)
    row = {"blocks": [[on, values] for on, values in zip(blocks, times, strict=True)], "state": state, "kept": kept}
    row["lost"] = lost
    row["unprotected"] = unprotected
    row["memcpy_s"] = statistics.median(copies[2:])
    Path(arguments.out, f"{trainer.rank}.json").write_text(json.dumps(row))


def run(arguments: argparse.Namespace, hosts: int, folder: str) -> None:
    """Run this module as the script of a job on one or several hosts."""
    script = ["benchmarks.throughput.snapshot_overhead", "--steps", arguments.steps, "--preset", arguments.preset]
    script += ["--out", folder]
    if hosts == 1:
        subprocess.run(job_command(*script, ranks=4, options=["--events", "none"]), check=True)
        return
    with EmulatedHosts(hosts) as machines:
        options = ["--redundancy", arguments.redundancy, "--standbys", "0"]
        for index, agent in enumerate(start_job(machines, Path(folder), *script, options=options)):
            if agent.wait(1200.0):
                raise SystemExit((host_folder(Path(folder), index) / "log").read_text(errors="replace"))


def measure(arguments: argparse.Namespace, hosts: int) -> dict[str, Any]:
    """Run one job, and summarize it as a result line."""
    with tempfile.TemporaryDirectory(prefix="holdfast-overhead-") as folder:
        run(arguments, hosts, folder)
        ranks = 4 if hosts == 1 else hosts
        rows: list[dict[str, Any]] = [json.loads(Path(folder, f"{rank}.json").read_text()) for rank in range(ranks)]
    blocks = rows[0]["blocks"]
    steps = {on: sorted(s for which, values in blocks for s in values if which == on) for on in (True, False)}
    rounds = [dict(blocks[at : at + 2]) for at in range(0, len(blocks), 2)]
    ratios = [statistics.median(one[True]) / statistics.median(one[False]) for one in rounds]
    step_s, memcpy_s = statistics.median(steps[False]), sum(row["memcpy_s"] for row in rows)

    def tenths(values: list[float]) -> list[float]:
        return [round(values[int(q * (len(values) - 1))] * 1e3, 2) for q in (0.1, 0.9)]

    return {
        "benchmark": "overhead",
        "preset": arguments.preset,
        "hosts": hosts,
        "redundancy": arguments.redundancy if hosts > 1 else "none",
        "state_mb": round(sum(row["state"] for row in rows) / 1e6, 1),
        "step_ms": round(step_s * 1e3, 2),
        "step_ms_p10_p90": tenths(steps[False]),
        "with_snapshots_ms": round(statistics.median(steps[True]) * 1e3, 2),
        "with_snapshots_ms_p10_p90": tenths(steps[True]),
        "ratio": {**spread(ratios, 4), "quartiles": [round(q, 4) for q in statistics.quantiles(ratios, n=4)[::2]]},
        "rounds": len(rounds),
        "memcpy_ms": round(memcpy_s * 1e3, 2),
        "goal": round(1 + 1.5 * memcpy_s / step_s + 0.01, 4) if hosts == 1 else None,
        "steps_counted": [len(steps[True]), len(steps[False])],
        "steps_not_kept_in_time": rows[0]["lost"],
        "steps_without_parity_in_time": rows[0]["unprotected"] if hosts > 1 else None,
    }


def as_row(line: dict[str, Any]) -> list[object]:
    """Format a result line as a table row."""
    ratio, late = line["ratio"], line["steps_without_parity_in_time"]
    goal = f"<= {line['goal']}: {'met' if ratio['median'] <= line['goal'] else 'missed'}" if line["goal"] else ""
    cells = [line["hosts"], line["redundancy"], line["state_mb"], line["step_ms"], line["with_snapshots_ms"]]
    low, high = ratio["quartiles"]
    late = f"{late} of {line['steps_counted'][0]}" if late is not None else ""
    return [*cells, f"{ratio['median']:g} ({low:g}-{high:g})", goal, late]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=240)
    parser.add_argument("--preset", default="small")
    parser.add_argument("--hosts", type=int, nargs="+", default=[1])
    parser.add_argument("--redundancy", default="xor")
    parser.add_argument("--out", help=argparse.SUPPRESS)
    add_output_options(parser)
    arguments = parser.parse_args()
    if arguments.steps < 4 * BLOCK:
        parser.error(f"--steps {arguments.steps} is too small: two rounds need {4 * BLOCK} steps")
    if "RANK" in os.environ:
        rank_main(arguments)
        return 0
    report = BenchmarkReport.from_options(arguments, "Step time with and without snapshots")
    rows = []
    for hosts in arguments.hosts:
        line = measure(arguments, hosts)
        report.line(line)
        rows.append(as_row(line))
    columns = ["hosts", "redundancy", "state MB", "step ms", "with ms", "ratio (quartiles)", "goal", "parity late"]
    report.table(columns, rows, "A step's parity is late if the next step finished before all hosts had stored it.")
    report.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
