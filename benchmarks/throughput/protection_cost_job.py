"""The job that protection_cost.py measures: AdamW updates of square layers under protect(), with constant gradients.

There is no forward or backward pass. A sleep represents a device that computes while the host is idle. Every second
step is snapshotted, and each rank logs its CPU time at every step.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from typing import Any

import psutil
import torch
import torch.distributed as dist
from torch import nn

import holdfast
from holdfast.benchmarks.harness.lockstep import cpu_s
from holdfast.benchmarks.harness.logged import log_step
from holdfast.runtime.base.recovery.memory import Memory
from holdfast.runtime.base.snapshot.mutation_check import FIRST_STEPS

CASE = json.loads(sys.argv[1])
RANK = int(os.environ["RANK"])
RESTORES_S: list[float] = []
"""Logged after the loop, because Holdfast undoes what a repeated setup writes."""


def timed_restore(self: Memory, formed: Any, restore: Any = Memory.restore) -> Any:
    began = time.perf_counter()
    sources = restore(self, formed)
    if any(source.nbytes for source in sources):
        RESTORES_S.append(time.perf_counter() - began)
    return sources


def main() -> None:
    Memory.restore = timed_restore  # type: ignore[method-assign]
    dist.init_process_group("gloo")
    width = CASE["width"]
    weights = [nn.Parameter(torch.full((width, width), 0.5)) for _ in range(CASE["layers"])]
    frozen = [nn.Parameter(torch.full((width, width), 0.5), requires_grad=False) for _ in range(CASE["frozen"])]
    model: nn.Module = nn.ParameterList(weights + frozen)
    if CASE["replicated"]:
        model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True, init_sync=False)
    optimizer = torch.optim.AdamW(weights, fused=True)
    gradient = torch.ones(width, width)
    run = holdfast.protect(model, optimizer, every=2)
    restored = run.step > 0
    own_s, last = 0.0, FIRST_STEPS + CASE["steps"]
    for step in run.steps(until=last + 2):
        if restored or step < FIRST_STEPS:  # protect() also checksums the weights in its first steps
            continue
        time.sleep(CASE["sleep_s"])
        # On a busy machine parity may lag. Snapshots without parity would make the job look cheaper than it is.
        parity = run._implementation._snapshots.redundancy
        while parity.placement and step >= FIRST_STEPS + 2 and parity.protected()[1] < step - step % 2:
            time.sleep(0.05)
        run._implementation.wait_for_copy()
        dist.barrier()
        began = time.thread_time()
        processes = psutil.Process(CASE["driver"]).children(recursive=True) if RANK == 0 else []
        log_step(RANK, step, own_s=own_s, cpu_s=cpu_s(processes), safe_step=run.safe_step)
        dist.barrier()
        if step == last and CASE["kill"]:
            os.kill(os.getpid(), signal.SIGKILL) if RANK == 1 else time.sleep(600)
        for weight in weights:
            weight.grad = gradient
        optimizer.step()
        optimizer.zero_grad()
        own_s += time.thread_time() - began
    if RESTORES_S:
        log_step(RANK, -1, restore_s=sum(RESTORES_S))
    dist.destroy_process_group()


main()
