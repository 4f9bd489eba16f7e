"""Run the tests that need a GPU, and measure GPU-to-host copy rates. This takes under ten minutes.

Run it in a checkout. One GPU is enough, because the ranks share it. The tests run jobs with ranks as threads, then jobs
whose processes are killed. The copies go into pageable and into page-locked memory. The results are written to
benchmarks/results/gpu.jsonl. The exit code is 1 if a test fails or times out, and 0 on a machine without a GPU.
"""

from __future__ import annotations

import argparse
import mmap
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import torch

from holdfast.runtime.testing.report import BenchmarkReport, find_checkout

FEATURES = "tests/multiprocess/test_features.py"
TESTS = (
    "tests/unit/runtime/device/test_backend.py",
    f"{FEATURES}::test_tuples_buffers_dropout_streams_and_user_state_survive_kills_in_every_stage",
    f"{FEATURES}::test_epochs_augmentation_counted_losses_clipping_and_validation_are_the_same_over_replicas",
)
TESTS_S = 540.0
ARENA_BYTES, COPIES = 1 << 30, 5


def run_tests(checkout: Path) -> dict[str, Any]:
    """Return each test's outcome and duration."""
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder) / "report.xml"
        command = [sys.executable, "-m", "pytest", "-q", f"--junitxml={report}", *TESTS]
        # cuBLAS is deterministic only if each stream has its own workspace.
        env = {**os.environ, "CUBLAS_WORKSPACE_CONFIG": ":4096:8"}
        subprocess.run(command, cwd=checkout, env=env, timeout=TESTS_S, check=False)
        cases = ElementTree.parse(report).iter("testcase")
        return {
            case.attrib["name"]: {
                "outcome": next((found.tag for found in case if found.tag != "properties"), "passed"),
                "s": float(case.attrib["time"]),
            }
            for case in cases
        }


def copy_rates() -> dict[str, float]:
    """Measure copies from the GPU into shared memory, in GB/s."""
    from holdfast.runtime.device.backend import CudaDevice

    device, memory = CudaDevice(0), memoryview(mmap.mmap(-1, ARENA_BYTES))
    source, target = (
        torch.ones(ARENA_BYTES, dtype=torch.uint8, device=device.device),
        torch.frombuffer(memory, dtype=torch.uint8),
    )
    rates = {}
    for kind in ("pageable", "page-locked"):
        if kind == "page-locked":
            device.lock(memory)
        device.copy_to_host([target], [source], device.mark())
        started = time.perf_counter()
        for _ in range(COPIES):
            device.copy_to_host([target], [source], device.mark())
        rates[kind] = COPIES * ARENA_BYTES / (time.perf_counter() - started) / 1e9
    device.unlock(memory)
    return rates


def main(argv: Sequence[str] = ()) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.parse_args(argv)
    if not torch.cuda.is_available():
        print("no GPU here that torch can use: nothing was run")
        return 0
    checkout = find_checkout(Path.cwd())
    if checkout is None:
        parser.error("the GPU tests are not installed; run this in a Holdfast checkout")
    path = checkout / "benchmarks" / "results" / "gpu.jsonl"
    report, tests = BenchmarkReport("GPU", results=path), run_tests(checkout)
    device = {"gpu": torch.cuda.get_device_name(0), "gpus": torch.cuda.device_count(), "torch": torch.__version__}
    report.line({**device, "tests": tests, "copy into an arena, GB/s": copy_rates()})
    report.close()
    failed = [test for test, found in tests.items() if found["outcome"] != "passed"]
    print(f"{len(tests) - len(failed)} of {len(tests)} tests passed; {path.relative_to(checkout)}")
    return 1 if failed or not tests else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
