"""Train a model on one GPU under Holdfast and under torchrun, and run the tests that need a GPU.

A Llama of 1.2 billion parameters trains with protect(), transformers and Trainer. The figures are:

    step          a step without a snapshot, relative to torchrun's with the same kernels; the sides take turns
    stall         the time that a snapshot, or an asynchronous checkpoint of DCP, adds to whole steps
    recovery      from SIGKILL to the end of the next new step, with its parts; device memory before and after
    determinism   a step with deterministic kernels, relative to one with the default kernels
    exactness     whether a killed job ends with torchrun's bits under deterministic kernels
    device        rates of copies, their overlap with queued kernels, and the release of a killed process's memory

This needs 80 GB of device memory, 64 GB of host memory, and 30 GB in TMPDIR; --size 135m needs an eighth of that. In a
checkout, tests/gpu then runs until the time is up. Ranks share the GPU through NCCL if there is only one.

Each result is written to gpu.jsonl as it arrives: in a checkout's benchmarks/results for the default size, and else
in holdfast-runs. The exit code is 1 if anything fails or does not finish, and 0 without a GPU.
"""

import argparse
import json
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import torch

from holdfast.benchmarks.harness.environments import require
from holdfast.benchmarks.harness.publish import destination
from holdfast.benchmarks.harness.rows import Line
from holdfast.benchmarks.testing.report import BenchmarkReport, find_checkout
from holdfast.launcher.cli.values import at_least

from . import device, training
from .figures import WINDOW
from .setup import SIZES
from .suite import run_tests

PARTS: Final = ("dcp", *training.APIS, "exactness", "device", "tests")
DEVICE_BYTES: Final = 1 << 30
ROOMY_BYTES: Final = 128 << 30
"""A GPU with this much memory has room for two jobs with four sequences in a step."""


def parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser("holdfast bench gpu", description=__doc__)
    made.formatter_class = argparse.RawDescriptionHelpFormatter
    add = made.add_argument
    add("--only", nargs="+", choices=PARTS, default=PARTS, metavar="PART", help=f"of {', '.join(PARTS)}")
    add("--minutes", type=at_least(1), default=30, help="end the tests this long after the start (%(default)s)")
    add("-k", default="", metavar="EXPRESSION", help="run only these tests, as pytest's -k selects them")
    add("--size", choices=SIZES, default="1b", help="the model (%(default)s)")
    add("--rows", type=at_least(1), help="sequences in a step (4, or 2 with less than 128 GiB of device memory)")
    add("--rounds", type=at_least(2), default=5, help="turns of each side, at least 2 (%(default)s)")
    add("--snapshots", type=at_least(1), default=3, help="how many to measure for each API (%(default)s)")
    add("--snapshot-every", type=at_least(WINDOW + 3), metavar="STEPS", help="instead of Holdfast's own choice")
    add("--writer", choices=["thread", "process"], default="thread", help="of DCP (%(default)s)")
    add("--results", type=Path, metavar="FILE", help="write the results here instead")
    return made


class Results:
    """Writes each line to the result file at once, and remembers what has failed."""

    def __init__(self, path: Path) -> None:
        self.failed: list[str] = []
        self.outcomes: Counter[str] = Counter()
        self._report = BenchmarkReport("GPU", results=path)
        self._report.save()

    def measure(self, part: str, lines: Callable[[], Iterable[Line]]) -> None:
        """Record the lines of a part, or its error. The other parts still run."""
        try:
            for line in lines():
                self._write(line, json.dumps({name: value for name, value in line.items() if name != "raw"}))
                self.failed += [part] if line.get("failed") else []
        except Exception as error:
            self._write({"part": part, "error": f"{type(error).__name__}: {error}"}, f"{part} has failed: {error}")
            self.failed.append(part)

    def test_ended(self, result: Line) -> None:
        """Record the result of a test."""
        self.outcomes[result["outcome"]] += 1
        is_bad = result["outcome"] in ("failed", "unfinished")
        self._write(result, f"{result['outcome']}: {result['test']}" if is_bad else None)
        self.failed += ["tests"] if is_bad and "tests" not in self.failed else []

    def _write(self, line: Line, shown: object) -> None:
        self._report.line(line, quiet=True)
        self._report.save()
        if shown is not None:
            print(shown, flush=True)


def main(argv: Sequence[str] = ()) -> int:
    options = parser()
    arguments = options.parse_args(argv)
    checkout = find_checkout(Path.cwd())
    if checkout is None and set(arguments.only) == {"tests"}:
        options.exit(2, "holdfast: error: the GPU tests need a checkout of Holdfast\n")
    deadline_s = time.monotonic() + 60 * arguments.minutes
    if not torch.cuda.is_available():
        print("no GPU here that torch can use: nothing was run")
        return 0
    if set(arguments.only) - {"device", "tests"}:
        require("transformers", "this benchmark")
    is_roomy = torch.cuda.get_device_properties(0).total_memory >= ROOMY_BYTES
    setup = training.Setup(
        size=arguments.size,
        rows=arguments.rows or (4 if is_roomy else 2),
        rounds=arguments.rounds,
        snapshots=arguments.snapshots,
        snapshot_every=arguments.snapshot_every,
        writer=arguments.writer,
    )
    size = SIZES[setup.size]
    path = arguments.results or destination("gpu", publish=setup.size == "1b")[0]
    try:
        results = Results(path)
    except OSError as error:
        options.exit(2, f"holdfast: error: cannot write the results to {path}: {error.strerror}\n")
    job = {"size": setup.size, "state_gb": round(size.state_bytes / 1e9, 2), "tokens": setup.rows * size.tokens}
    results.measure("machine", lambda: [{"machine": device.machine(), "job": job}])
    parts = {"dcp": partial(training.checkpoints, setup)}
    parts |= {api: partial(training.compare, setup, api) for api in training.APIS}
    parts["exactness"] = partial(training.exactness, setup)
    parts["device"] = partial(device.measure, min(DEVICE_BYTES, size.state_bytes))
    for part in filter(arguments.only.__contains__, parts):
        results.measure(part, parts[part])
    if "tests" in arguments.only and checkout:
        left_s = deadline_s - time.monotonic()
        run_tests(checkout, selection=arguments.k, deadline_s=left_s, record=results.test_ended)
        print(", ".join(f"{count} {outcome}" for outcome, count in results.outcomes.items()))
    elif "tests" in arguments.only:
        print("the GPU tests are left out, because they need a Holdfast checkout", file=sys.stderr)
    verdict = f"failed: {', '.join(results.failed)}" if results.failed else "nothing failed"
    print(f"{verdict}; the results are in {path}")
    return 1 if results.failed else 0
