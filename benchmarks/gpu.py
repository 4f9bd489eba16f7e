"""Run the tests and measurements that only a real GPU can provide, and write them to one file.

Run it on a host with at least two GPUs; four also cover a pipeline with replicas. In a checkout, it first runs
tests/gpu: NCCL with killed ranks under a Trainer, DDP and FSDP2, and attention. It measures the time to page-lock
memory, copy rates, the time to create a communicator and to free a killed process's memory, and what deterministic
kernels cost in attention, and looks for contexts on other GPUs. The results go to gpu.jsonl in a checkout's
benchmarks/results, and otherwise in holdfast-runs. The exit code is 1 if anything fails, and 0 without a GPU.
"""

import argparse
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import torch
import torch.distributed as dist

from holdfast.benchmarks.harness.publish import destination
from holdfast.benchmarks.testing.report import BenchmarkReport, find_checkout
from holdfast.examples.model import Attention, DecoderConfig
from holdfast.launcher.cli.values import at_least
from holdfast.runtime.base.device.backend import choose_device
from holdfast.runtime.base.device.determinism import make_repeatable
from holdfast.runtime.base.device.survey import copy_rates
from holdfast.runtime.trainer.comm.backends import backends_of, choose_transport

TESTS_S = 1800.0
ROUNDS = 7
HEAD_DIM = 128
FREED_S = 60.0
ALLOCATE = """
import sys, torch
kept = torch.ones(int(sys.argv[1]), dtype=torch.uint8, device="cuda:0")
torch.cuda.synchronize()
print(flush=True)
sys.stdin.read()
"""


def run_tests(checkout: Path, selection: str) -> dict[str, Any]:
    """Return each test's outcome and duration, and the end of its error message."""
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder) / "report.xml"
        command = [sys.executable, "-m", "pytest", "-q", f"--junitxml={report}", "-k", selection, "tests/gpu"]
        subprocess.run(command, cwd=checkout, timeout=TESTS_S, check=False)
        results = {}
        for case in ElementTree.parse(report).iter("testcase"):
            found = next((one for one in case if one.tag in ("failure", "error", "skipped")), None)
            outcome = (
                {"outcome": "passed"} if found is None else {"outcome": found.tag, "text": (found.text or "")[-2000:]}
            )
            results[case.attrib["name"]] = {**outcome, "s": float(case.attrib["time"])}
        return results


def copies(nbytes: int) -> dict[str, Any]:
    """Measure page-locking and snapshot copies on the last GPU, and list the other GPUs that got a context from it."""
    index = torch.accelerator.device_count() - 1
    device = choose_device(None, index)
    results: dict[str, Any] = {"bytes": nbytes, **copy_rates(device, nbytes)}
    if device.device.type == "cuda":
        results["stray_contexts"] = [other for other in range(index) if torch._C._cuda_hasPrimaryContext(other)]
    return results


def communicator() -> dict[str, Any]:
    """Measure the time to create a link between two GPUs and send a first message over it."""
    if torch.accelerator.device_count() < 2:
        return {"skipped": "needs two GPUs"}
    store = dist.HashStore()

    def connect(rank: int) -> float:
        device = choose_device(None, rank).device
        backends = backends_of(choose_transport("nccl", device, shared_device=False), "127.0.0.1")
        tensor, started = torch.zeros(1, device=device), time.perf_counter()
        backend = backends.create(store, rank, 2)
        (backend.recv if rank else backend.send)([tensor], 1 - rank, 0).wait()
        torch.accelerator.synchronize(device)
        took_s = time.perf_counter() - started
        backends.abort(backend)
        return took_s

    with ThreadPoolExecutor(2) as threads:
        return {"first_message_s": max(threads.map(connect, range(2)))}


def determinism(tokens: int, heads: int) -> dict[str, Any]:
    """Measure an attention block's forward and backward in bfloat16 with deterministic kernels, relative to without.

    The settings alternate, so that a drifting clock rate affects both. The first round only warms up.
    """
    device = choose_device(None, 0).device
    make_repeatable(device)
    with device:
        block = Attention(DecoderConfig(dim=heads * HEAD_DIM, layers=1, heads=heads, context=tokens))
        inputs = torch.randn(1, tokens, heads * HEAD_DIM, requires_grad=True)

    def seconds(*, deterministic: bool) -> float:
        torch.use_deterministic_algorithms(deterministic)
        torch.accelerator.synchronize(device)
        started = time.perf_counter()
        with torch.autocast(device.type, torch.bfloat16):
            output = block(inputs)
        torch.autograd.grad(output.sum(), [inputs, *block.parameters()])
        torch.accelerator.synchronize(device)
        return time.perf_counter() - started

    pairs = [(seconds(deterministic=True), seconds(deterministic=False)) for _ in range(1 + ROUNDS)][1:]
    ratios = [on / off for on, off in pairs]
    return {
        "tokens": tokens,
        "heads": heads,
        "default_s": statistics.median(off for _, off in pairs),
        "ratio": statistics.median(ratios),
        "ratio_range": [min(ratios), max(ratios)],
    }


def freeing(nbytes: int) -> dict[str, Any]:
    """Measure the time from SIGKILL until the driver has freed the process's memory."""
    if not torch.cuda.is_available():
        return {"skipped": "needs CUDA"}
    before = torch.cuda.mem_get_info(0)[0]
    command = [sys.executable, "-c", ALLOCATE, str(nbytes)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        if child.stdout is None or not child.stdout.readline():
            raise RuntimeError("the process that allocates GPU memory failed")
        started = time.perf_counter()
        child.kill()
        while torch.cuda.mem_get_info(0)[0] < before - nbytes // 2:
            if time.perf_counter() - started > FREED_S:
                raise RuntimeError(f"the memory was not freed within {FREED_S:.0f} s")
            time.sleep(0.001)
        return {"bytes": nbytes, "freed_after_s": time.perf_counter() - started}


def main(argv: Sequence[str] = ()) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "-k", default="", metavar="EXPRESSION", help="run only these tests, as pytest's -k selects them"
    )
    parser.add_argument("--mib", type=int, default=1024, help="memory to page-lock, copy and free (1024)")
    parser.add_argument("--tokens", type=at_least(1), default=8192, help="sequence length of the attention (8192)")
    parser.add_argument("--heads", type=at_least(1), default=32, help="its heads, of 128 dimensions each (32)")
    parser.add_argument("--results", type=Path, metavar="FILE", help="write the results here instead")
    arguments = parser.parse_args(argv)
    if not torch.accelerator.is_available():
        print("no GPU here that torch can use: nothing was run")
        return 0
    checkout = find_checkout(Path.cwd())
    if checkout is None:
        print("the GPU tests are left out, because they need a Holdfast checkout", file=sys.stderr)
    path = arguments.results or destination("gpu", publish=True)[0]
    report, failed, nbytes = BenchmarkReport("GPU", results=path), [], arguments.mib << 20
    parts: dict[str, Callable[[], dict[str, Any]]] = {
        **({"tests": partial(run_tests, checkout, arguments.k)} if checkout else {}),
        "copies": partial(copies, nbytes),  # before this process uses any other GPU
        "communicator": communicator,
        "freeing": partial(freeing, nbytes),
        "determinism": partial(determinism, arguments.tokens, arguments.heads),
        "machine": machine,
    }
    for name, measure in parts.items():
        try:
            result = measure()
        except Exception as error:  # the file is most useful when something fails
            result = {"error": f"{type(error).__name__}: {error}"}
        report.line({name: result}, quiet=name == "tests")
        failed += [name] if result.get("error") or result.get("stray_contexts") or not result else []
        if name == "tests" and "error" not in result:
            failed += [test for test, found in result.items() if found["outcome"] in ("failure", "error")]
    report.close()
    print(f"{'failed: ' + ', '.join(failed) if failed else 'nothing failed'}; the results are in {path}")
    return 1 if failed else 0


def machine() -> dict[str, Any]:
    """The GPUs and the versions of their libraries."""
    name = torch.get_device_module().get_device_name(0)
    nccl = torch.cuda.nccl.version() if torch.cuda.is_available() and dist.is_nccl_available() else None
    return {"gpu": name, "gpus": torch.accelerator.device_count(), "cuda": torch.version.cuda, "nccl": nccl}


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
