"""A `protect()` job with a large state and next to no computation, whose steps wait off the CPU as on a GPU.

After step N, every weight of rank R is R + N. Each rank has weights of its own, like a shard.
"""

import argparse
import json
import os
import time
from pathlib import Path

import torch

import holdfast

TENSOR_BYTES = 16_000_000


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gigabytes", type=float, required=True, help="the state of each rank")
    parser.add_argument("--step-seconds", type=float, required=True)
    parser.add_argument("--steps", type=int, default=1_000_000)
    parser.add_argument("--step-log", type=Path, required=True)
    arguments = parser.parse_args()
    torch.distributed.init_process_group("gloo")
    rank = torch.distributed.get_rank()
    count = round(arguments.gigabytes * 1e9 / TENSOR_BYTES)
    shape = (TENSOR_BYTES // 4,)
    model = torch.nn.ParameterDict({f"r{rank}w{index}": torch.full(shape, float(rank)) for index in range(count)})
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    gradient = torch.full(shape, -1.0)
    for step in holdfast.protect(model, optimizer).steps(until=arguments.steps):
        if not rank:
            with arguments.step_log.open("a") as log:
                print(json.dumps({"step": step, "pid": os.getpid(), "ns": time.monotonic_ns()}), file=log)
        time.sleep(arguments.step_seconds)
        torch.distributed.barrier()
        for parameter in model.parameters():
            parameter.grad = gradient
        optimizer.step()
        optimizer.zero_grad()
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
