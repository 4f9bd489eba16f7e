"""Measures what bounds a snapshot and a recovery on this machine: copies, communicators and a killed process."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

import torch
import torch.distributed as dist

from holdfast.launcher.agent.gpus import gpu_variables
from holdfast.runtime.base.device.backend import choose_device, pinned_like
from holdfast.runtime.base.device.survey import copy_rates
from holdfast.runtime.trainer.comm.backends import backends_of, choose_transport

FREED_S: Final = 60.0
QUEUED_KERNELS: Final = 100
KERNEL_CYCLES: Final = 3_000_000
ONE_QUEUE: Final = {"CUDA_DEVICE_MAX_CONNECTIONS": "1"}
"""Megatron demands this for tensor parallelism."""


def machine() -> dict[str, Any]:
    """The GPUs and the versions of their libraries."""
    name = torch.get_device_module().get_device_name(0)
    nccl = torch.cuda.nccl.version() if torch.cuda.is_available() and dist.is_nccl_available() else None
    return {"gpu": name, "gpus": torch.accelerator.device_count(), "cuda": torch.version.cuda, "nccl": nccl}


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


def overlap(nbytes: int) -> dict[str, float]:
    """Time a snapshot's copy while the GPU works through a queue of kernels, and time that queue."""
    device = choose_device(None, 0)
    source = torch.ones(nbytes, dtype=torch.uint8, device=device.device)
    copy = partial(device.copy_to_host, [pinned_like(source)], [source], device.mark())
    copy()
    started = time.perf_counter()
    for _ in range(QUEUED_KERNELS):
        torch.cuda._sleep(KERNEL_CYCLES)
    copy()
    copy_s = time.perf_counter() - started
    torch.cuda.synchronize()
    return {"copy_s": copy_s, "kernels_s": time.perf_counter() - started}


def in_another_process(nbytes: int) -> Iterator[dict[str, Any]]:
    """Measure overlap() with one queue, and then the time from SIGKILL until the driver has freed that memory."""
    before = torch.cuda.mem_get_info(0)[0]
    command = [sys.executable, "-m", __name__, str(nbytes)]
    environment = {**os.environ, **ONE_QUEUE, **gpu_variables(ONE_QUEUE)}
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        if child.stdout is None or not (line := child.stdout.readline()):
            raise RuntimeError("the process that allocates GPU memory failed")
        yield {"figure": "overlap", "queues": "one", **json.loads(line)}
        started = time.perf_counter()
        child.kill()
        while torch.cuda.mem_get_info(0)[0] < before - nbytes // 2:
            if time.perf_counter() - started > FREED_S:
                raise RuntimeError(f"the memory was not freed within {FREED_S:.0f} s")
            time.sleep(0.001)
        yield {"figure": "freeing", "bytes": nbytes, "freed_after_s": time.perf_counter() - started}


def measure(nbytes: int) -> Iterator[dict[str, Any]]:
    """All figures of this module, for a state of this size."""
    rates = copies(nbytes)  # before this process uses any other GPU
    yield {"figure": "copies", **rates, "failed": bool(rates.get("stray_contexts"))}
    yield {"figure": "communicator", **communicator()}
    yield {"figure": "overlap", "queues": "default", **overlap(nbytes)}
    yield from in_another_process(nbytes)


if __name__ == "__main__":
    print(json.dumps(overlap(int(sys.argv[1]))), flush=True)
    sys.stdin.read()
