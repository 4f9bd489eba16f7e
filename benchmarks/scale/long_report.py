"""Measure the time, memory and page size of `holdfast report` for long runs, and the cost of recording a step.

The records are synthetic: steps take 0.26 s, so ten million are a month, and a rank is lost every 10,000 steps.
"""

from __future__ import annotations

import argparse
import tempfile
import time
import timeit
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.testing.synthetic_records import SyntheticRecords
from holdfast.launcher.event_log import records_folder
from holdfast.launcher.observe.report import write_report
from holdfast.launcher.records.files import open_run
from holdfast.launcher.records.steps import STEP
from holdfast.proto.lease import PAGE_BYTES, LeasePage, StepCommit


def measure(folder: Path, steps: int, ranks: int) -> dict[str, float]:
    run = SyntheticRecords(folder / "events.jsonl", records_folder(folder / "events.jsonl"), STEP, ranks, "synthetic")
    chance = np.random.default_rng(0)
    page = folder / "report.html"
    while run.step < steps:
        run.train(9_999, 0.26)
        run.fail(int(chance.integers(ranks)), reform_s=chance.lognormal())

    def report() -> None:
        write_report([open_run(str(folder)).model], page, time.time())

    seconds = timeit.timeit(report, number=1)
    tracemalloc.start()
    report()
    sizes = {"peak_mb": tracemalloc.get_traced_memory()[1], "page_mb": page.stat().st_size}
    tracemalloc.stop()
    return {"steps": run.step, "seconds": round(seconds, 2), **{name: round(n / 1e6, 1) for name, n in sizes.items()}}


@row(
    option("--steps", type=int, nargs="+", default=[100_000, 10_000_000]),
    option("--ranks", type=int, default=1024),
    option("--keep", type=Path, help="keep the records and pages in this new folder"),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    page = LeasePage(memoryview(bytearray(PAGE_BYTES)))
    best_s = min(timeit.repeat(lambda: page.add_commit(StepCommit(time.time(), 1.0, 1.0, 1, 1, 1, 1)), number=10_000))
    yield {"record_one_step_us": round(best_s * 100, 2)}
    with tempfile.TemporaryDirectory() as scratch:
        for steps in arguments.steps:
            yield measure(Path(arguments.keep or scratch) / str(steps), steps, arguments.ranks)


if __name__ == "__main__":
    exec_row("long_report")
