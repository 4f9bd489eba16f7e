"""All that needs a GPU, in under ten minutes: `make gpu`. Without one it says so, and that is no failure.

    python benchmarks/gpu.py

One GPU is enough, as ranks share it: the jobs of unit/test_device.py with their ranks in threads, then whole jobs whose
processes are killed; and how fast a state is copied into an arena, page-locked and not. Writes tests, seconds and rates
to results/gpu_NAME_DATE.json. Exit code 1 if a test fails, or if time is up.
"""

from __future__ import annotations

import json
import mmap
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import torch

ROOT = Path(__file__).resolve().parents[1]
FEATURES = "tests/multiprocess/test_features.py"
TESTS = (
    "tests/unit/runtime/device/test_backend.py",
    f"{FEATURES}::test_tuples_buffers_dropout_streams_and_user_state_survive_kills_in_every_stage",
    f"{FEATURES}::test_epochs_augmentation_counted_losses_clipping_and_validation_are_the_same_over_replicas",
)
TESTS_S = 540.0
ARENA_BYTES, COPIES = 1 << 30, 5


def tested() -> dict[str, Any]:
    """Each test's outcome and seconds."""
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder) / "report.xml"
        command = [sys.executable, "-m", "pytest", "-q", f"--junitxml={report}", *TESTS]
        # cuBLAS gives the same bits again only with a workspace of its own for each stream.
        env = {**os.environ, "CUBLAS_WORKSPACE_CONFIG": ":4096:8"}
        subprocess.run(command, cwd=ROOT, env=env, timeout=TESTS_S, check=False)
        cases = ElementTree.parse(report).iter("testcase")
        return {
            case.attrib["name"]: {
                "outcome": next((found.tag for found in case if found.tag != "properties"), "passed"),
                "s": float(case.attrib["time"]),
            }
            for case in cases
        }


def copied() -> dict[str, float]:
    """GB/s from the GPU into an arena."""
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


def main() -> int:
    """Run everything; the exit code."""
    if not torch.cuda.is_available():
        print("no GPU here that torch can use: nothing was run")
        return 0
    name = torch.cuda.get_device_name(0)
    tests = tested()
    results = {"gpu": name, "gpus": torch.cuda.device_count(), "torch": torch.__version__}
    results |= {"tests": tests, "copy into an arena, GB/s": copied()}
    path = ROOT / "benchmarks" / "results" / f"gpu_{'-'.join(name.lower().split())}_{time.strftime('%Y-%m-%d')}.json"
    path.write_text(json.dumps(results, indent=1) + "\n")
    failed = [test for test, found in tests.items() if found["outcome"] != "passed"]
    print(f"{len(tests) - len(failed)} of {len(tests)} tests passed; {path.relative_to(ROOT)}")
    return 1 if failed or not tests else 0


if __name__ == "__main__":
    sys.exit(main())
