"""Time, memory and page size of a report as a run gets longer; and what recording adds to a step.

    python benchmarks/scale/long_report.py [--steps 100000 10000000] [--ranks 1024] [--keep DIR]

The records are synthetic: steps of 0.26 s (ten million are a month), and a lost rank every 10,000 steps.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
import timeit
import tracemalloc
from pathlib import Path

import numpy as np

from holdfast.launcher.event_log import records_folder
from holdfast.launcher.observe.records import open_run
from holdfast.launcher.observe.report import write_report
from holdfast.launcher.observe.steps import STEP
from holdfast.proto.lease import PAGE_BYTES, LeasePage, StepCommit


class SyntheticRun:
    """Writes the records of a run that never took place, 8 ranks a host; `now` is its clock."""

    def __init__(self, folder: Path, ranks: int = 4, job: str = "synthetic") -> None:
        self.events = folder / "events.jsonl"
        self.steps = records_folder(self.events) / "steps-00000000.bin"
        self.steps.parent.mkdir(parents=True)
        self.now, self.step, self.generation = 1.7e9, 0, 0
        self.members = dict.fromkeys(range(ranks), 0)
        self.event("coordinator_started", job=job)
        for rank in self.members:
            if rank % 8 == 0:
                self.event("host_joined", host=rank // 8, name=f"node{rank // 8}")
            self.event("rank_started", rank=rank, incarnation=0, host=rank // 8)
        self.now += 5.0
        self.form()

    def event(self, kind: str, **fields: object) -> None:
        with self.events.open("a") as file:
            print(json.dumps({"time": self.now, "event": kind, **fields}), file=file)

    def form(self, **fields: object) -> None:
        self.generation += 1
        self.event("formed", generation=self.generation, members=self.members, resume_step=self.step, **fields)

    def train(self, count: int, seconds: float = 1.0, worse: float = 0.0) -> None:
        commits, nth = np.zeros(count, STEP), np.arange(1, count + 1)
        commits["step"], commits["time"] = self.step + nth, self.now + seconds * nth
        commits["loss"] = 1.5 + 8 / commits["step"] ** 0.2 + np.sin(commits["step"]) / 20 + worse
        commits[["seconds", "tokens", "generation", "trainer"]] = seconds, 4096, self.generation, 1
        with self.steps.open("ab") as file:
            file.write(commits.tobytes())
        self.step, self.now = self.step + count, self.now + count * seconds

    def fail(self, rank: int, reason: str = "SIGKILL", back: int = 0, reform_s: float = 2.0) -> None:
        """Half a second into a step: detect 0.25 s, reform, restore 1 s, and a step of 1 s."""
        cause = {"rank": rank, "reason": reason}
        self.now += 0.75
        self.event("rank_lost", **cause)
        self.members[rank] += 1
        self.event("rank_started", rank=rank, incarnation=self.members[rank], host=rank // 8)
        self.now, self.step = self.now + reform_s, self.step - back
        self.form()
        self.now += 1.0
        self.train(1)
        spans = {"detect_ms": 250, "reform_ms": reform_s * 1e3, "restore_ms": 1000, "resume_ms": 1000}
        facts = {"generation": self.generation, "resume_step": self.step - 1, "sources": {"snapshot": {}}}
        self.event("recovery", causes=[cause], exact=True, **facts, **spans)


def measure(folder: Path, steps: int, ranks: int) -> dict[str, float]:
    run, chance, page = SyntheticRun(folder, ranks), np.random.default_rng(0), folder / "report.html"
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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, nargs="+", default=[100_000, 10_000_000])
    parser.add_argument("--ranks", type=int, default=1024)
    parser.add_argument("--keep", type=Path, help="a new folder in which records and pages stay")
    arguments = parser.parse_args()
    page = LeasePage(memoryview(bytearray(PAGE_BYTES)))
    best_s = min(timeit.repeat(lambda: page.add_commit(StepCommit(time.time(), 1.0, 1.0, 1, 1, 1, 1)), number=10_000))
    print(json.dumps({"record_one_step_us": round(best_s * 100, 2)}))
    with tempfile.TemporaryDirectory() as scratch:
        for steps in arguments.steps:
            print(json.dumps(measure(Path(arguments.keep or scratch) / str(steps), steps, arguments.ranks)), flush=True)


if __name__ == "__main__":
    main()
