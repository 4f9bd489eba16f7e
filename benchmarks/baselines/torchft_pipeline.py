"""The emulated layers under torchft. Each replica group is a 1F1B pipeline, and each process is one stage.

The script runs in torchft's environment with the tuned settings, and logs each committed step until it is killed.
"""

from __future__ import annotations

import argparse
import json
import sys

import torch
import torch.distributed as dist

from holdfast.benchmarks.baselines.pipelining import torch_1f1b
from holdfast.benchmarks.baselines.torchft_replica import TUNED, Replica
from holdfast.benchmarks.harness import emulated


def main() -> None:
    arguments = argparse.Namespace(**json.loads(sys.argv[1]))  # `layers` and `microbatches` are those of this rank.
    number, stage = divmod(arguments.rank, arguments.stages)
    dist.init_process_group("gloo", store=dist.FileStore(f"group-{number}"), rank=stage, world_size=arguments.stages)
    device = emulated.Device(arguments.layer_ms / 1e3)
    module = torch.nn.Sequential(*(emulated.Layer(device, arguments.layer_mb) for _ in range(arguments.layers)))
    optimizer = emulated.adamw(module.parameters())
    run_schedule = torch_1f1b(module, emulated.loss, arguments.microbatches)
    batch = torch.utils.data.default_collate([emulated.Pairs()[index] for index in range(arguments.microbatches)])
    replica = Replica(module, optimizer, number, rank=stage, world_size=arguments.stages, **TUNED)
    while True:
        with replica.step(log_as=arguments.rank):
            run_schedule(*batch)


if __name__ == "__main__":
    main()
