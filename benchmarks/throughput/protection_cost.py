"""Measure the cost of snapshots, parity and a restore, relative to the bare operations on the same bytes.

Each case runs protection_cost_job.py under `holdfast run`, with all hosts on this machine.

- Added CPU time: the time of all the job's processes over two steps, one of them snapshotted, minus the updates
  themselves and the job's idle usage. The first two snapshots map the buffers and are excluded.
- Bare: one copy into shared memory and one checksum of the state. With parity, also one encoding and one transfer over
  loopback TCP. This is measured before and after each job.
- Restore: the slowest rank's wall time to load its state after a kill. The bare equivalent is a copy into new tensors
  and a checksum.
- Memory: the proportional set size of all the job's processes after the warm-up, including shared memory.
"""

from __future__ import annotations

import argparse
import json
import mmap
import os
import socket
import statistics
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import psutil
import torch
import xxhash

from holdfast.benchmarks.harness.launch import job_command, rendezvous_options
from holdfast.benchmarks.harness.lockstep import proc_bytes
from holdfast.benchmarks.harness.logged import LoggedJob
from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.harness.timing import cpu_time_s
from holdfast.benchmarks.testing.report import spread
from holdfast.ckpt.parity import erasure
from holdfast.ckpt.parity.options import BLOCK_BYTES

WIDTH = 2048
TENSOR_BYTES = 4 * WIDTH * WIDTH
WARM_STEPS = 6


@dataclass(frozen=True)
class Case:
    """A layout. Ranks are DDP replicas, or each has its own part of the state, as with FSDP or a pipeline."""

    hosts: int
    ranks: int
    replicated: bool
    frozen_part: float = 0.0
    kill: bool = False


CASES = {
    "one-host": Case(1, 2, replicated=True, kill=True),
    "parity-replicas": Case(3, 3, replicated=True),
    "parity-shards": Case(3, 3, replicated=False),
    "frozen": Case(1, 2, replicated=True, frozen_part=0.9),
    "parity-frozen": Case(3, 3, replicated=False, frozen_part=0.9),
}


def send(views: list[memoryview]) -> None:
    """Send the views over loopback TCP to a thread that receives one block at a time."""
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as sender:
        receiver, block = server.accept()[0], bytearray(BLOCK_BYTES)

        def drain() -> None:
            with receiver:
                while receiver.recv_into(block, BLOCK_BYTES, socket.MSG_WAITALL):
                    pass

        thread = threading.Thread(target=drain)
        thread.start()
        for view in views:
            sender.sendall(view)
        sender.shutdown(socket.SHUT_WR)
        thread.join()


def bare(tensors: int, case: Case) -> dict[str, float]:
    """Measure the seconds of each bare operation on that many tensors."""
    sources = [torch.ones(TENSOR_BYTES // 4) for _ in range(tensors)]
    shared = memoryview(mmap.mmap(-1, tensors * TENSOR_BYTES))
    views = [shared[index * TENSOR_BYTES :][:TENSOR_BYTES] for index in range(tensors)]
    targets = [torch.frombuffer(view, dtype=torch.float32).zero_() for view in views]
    found = {"copy": cpu_time_s(lambda: torch._foreach_copy_(targets, sources))}
    found["digest"] = cpu_time_s(lambda: xxhash.xxh3_128_digest(shared))
    if case.hosts > 1:
        code, row = erasure.Code(1, 1), memoryview(bytearray(BLOCK_BYTES))  # three hosts mirror each other
        erasure.engine()
        blocks = [shared[start : start + BLOCK_BYTES] for start in range(0, shared.nbytes, BLOCK_BYTES)]
        found["encode"] = cpu_time_s(lambda: [erasure.encode(code, [block], [row]) for block in blocks])
        found["send"] = cpu_time_s(lambda: send(views))
    if case.kill:
        began = time.perf_counter()
        copies = [torch.empty_like(target).copy_(target) for target in targets]
        xxhash.xxh3_128_digest(shared)
        found["restore"] = time.perf_counter() - began
        del copies
    return found


def run_job(case: Case, settings: dict[str, Any]) -> tuple[list[dict[str, Any]], int]:
    """Run the job. Returns its log, and its memory in the step before the measured ones."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        endpoint = f"127.0.0.1:{free.getsockname()[1]}"
    options = rendezvous_options(case.hosts, endpoint) if case.hosts > 1 else ["--standalone"]
    command = job_command("benchmarks.throughput.protection_cost_job", ranks=case.ranks // case.hosts, options=options)
    with LoggedJob() as job:
        for _ in range(case.hosts):
            job.start([*command, json.dumps({**settings, "driver": os.getpid()})])
        job.train(WARM_STEPS)
        memory_bytes = proc_bytes(psutil.Process().children(recursive=True), "smaps_rollup", "Pss")
        job.finish()
        return [{**entry, "rank": rank} for rank in range(case.ranks) for entry in job.steps(rank)], memory_bytes


def step_costs(rows: list[dict[str, Any]]) -> list[float]:
    """Return the job's CPU time in each step after the warm-up, without the updates. The first has a snapshot."""
    totals: dict[int, float] = {}
    for entry in rows:
        if "cpu_s" in entry:
            totals[entry["step"]] = totals.get(entry["step"], 0.0) + entry["cpu_s"] - entry["own_s"]
    steps = sorted(totals)[WARM_STEPS - 1 :]
    return [totals[step + 1] - totals[step] for step in steps[:-1]]


def measure(name: str, gigabytes: float, snapshots: int) -> dict[str, Any]:
    case = CASES[name]
    parts = 1 if case.replicated else case.ranks
    each = gigabytes * 1e9 / TENSOR_BYTES / parts
    layers, frozen = max(1, round(each * (1 - case.frozen_part) / 3)), round(each * case.frozen_part)
    tensors = (3 * layers + frozen) * parts
    settings = {"width": WIDTH, "layers": layers, "frozen": frozen, "replicated": case.replicated, "kill": case.kill}
    settings |= {"steps": WARM_STEPS + 2 * snapshots, "sleep_s": 0.1 + gigabytes * (0.6 if case.hosts > 1 else 0.2)}
    before = bare(tensors, case)
    rows, memory = run_job(case, settings)
    after = bare(tensors, case)
    base = {key: (before[key] + after[key]) / 2 for key in before}
    costs = step_costs(rows)[: 2 * snapshots]
    idle_s = min(costs[1::2])
    added = [on + off - 2 * idle_s for on, off in zip(costs[::2], costs[1::2], strict=True)]
    bare_s = sum(seconds for key, seconds in base.items() if key != "restore")
    safe = {entry["safe_step"] for entry in rows if entry["rank"] == 0 and "cpu_s" in entry}
    line = {
        "case": name,
        "state_gb": round(tensors * TENSOR_BYTES / 1e9, 2),
        "added_cpu_s": spread(added),
        "bare_s": {key: round(seconds, 3) for key, seconds in base.items()},
        "added_ratio": round(statistics.median(added) / bare_s, 2),
        "idle_cpu_s": round(idle_s, 3),
        "protected_steps": len(safe - {-1}),
        "memory_gb": round(memory / 1e9, 2),
    }
    if case.kill:
        restore_s = max(entry["restore_s"] for entry in rows if "restore_s" in entry)
        line |= {"restore_s": round(restore_s, 3), "restore_ratio": round(restore_s / base["restore"], 2)}
    return line


@row(
    option("--gigabytes", type=float, default=1.5, help="size of the state"),
    option("--scale", type=float, nargs="*", default=[0.3, 3.0], help="further sizes for one host"),
    option("--cases", nargs="+", choices=CASES, default=list(CASES)),
    option("--snapshots", type=int, default=4, help="measured snapshots in each job"),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    torch.set_num_threads(1)
    for name in arguments.cases:
        yield measure(name, arguments.gigabytes, arguments.snapshots)
    for gigabytes in arguments.scale:
        yield measure("one-host", gigabytes, arguments.snapshots)


if __name__ == "__main__":
    exec_row("protection_cost")
