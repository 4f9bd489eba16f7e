"""The emulated layers under torchft. Each replica group is a 1F1B pipeline, and each process is one stage.

The script runs in torchft's environment with the tuned settings of torchft_loop.py, and trains until it is killed. Rank
0 hosts the lighthouse. For each committed step it appends a line with the number of participating replicas to
steps.jsonl.
"""

from __future__ import annotations

import argparse
import json
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torchft
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torchft.coordination import LighthouseServer

from holdfast.benchmarks.harness import emulated

HOST, TIMEOUT = "127.0.0.1", timedelta(seconds=10)


def manage(
    module: torch.nn.Module, optimizer: torch.optim.Optimizer, replica: int, meeting: dist.Store
) -> torchft.Manager:
    """Create this stage's manager, which averages gradients with the same stage of the other replicas."""

    def load(state: dict[str, Any]) -> None:
        module.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    return torchft.Manager(
        pg=torchft.ProcessGroupGloo(timeout=TIMEOUT), load_state_dict=load,
        state_dict=lambda: {"model": module.state_dict(), "optimizer": optimizer.state_dict()},
        min_replica_size=1, replica_id=str(replica), rank=dist.get_rank(), world_size=dist.get_world_size(),
        hostname=HOST, store_addr=HOST, store_port=int(meeting.get(f"store {replica}")),
        lighthouse_addr=f"http://{HOST}:{int(meeting.get('lighthouse'))}", timeout=TIMEOUT,
    )  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser()
    for name in ("rank", "stages", "replicas", "layers", "microbatches"):  # the last two are per rank
        parser.add_argument(f"--{name}", type=int, required=True)
    for name in ("layer-ms", "layer-mb"):
        parser.add_argument(f"--{name}", type=float, required=True)
    arguments = parser.parse_args()
    stages, microbatches = arguments.stages, arguments.microbatches
    replica, stage = divmod(arguments.rank, stages)
    meeting = dist.FileStore("meeting", stages * arguments.replicas)
    if arguments.rank == 0:
        lighthouse = LighthouseServer(bind=f"{HOST}:0", min_replicas=1, heartbeat_timeout_ms=500, quorum_tick_ms=20)
        meeting.set("lighthouse", lighthouse.address().rpartition(":")[2])
    if stage == 0:
        store = dist.TCPStore(HOST, 0, is_master=True, wait_for_workers=False)
        meeting.set(f"store {replica}", str(store.port))
    dist.init_process_group("gloo", store=dist.PrefixStore(str(replica), meeting), rank=stage, world_size=stages)
    device = emulated.Device(arguments.layer_ms / 1e3)
    module = torch.nn.Sequential(*(emulated.Layer(device, arguments.layer_mb) for _ in range(arguments.layers)))
    optimizer = emulated.adamw(module.parameters())
    pipe = PipelineStage(module, stage, stages, torch.device("cpu"))
    schedule = Schedule1F1B(pipe, microbatches, loss_fn=emulated.loss, scale_grads=False)
    inputs, targets = torch.utils.data.default_collate([emulated.Pairs()[index] for index in range(microbatches)])
    manager = manage(module, optimizer, replica, meeting)
    managed = torchft.Optimizer(manager, optimizer)
    with Path("steps.jsonl").open("a", buffering=1) as log:
        while True:
            before = manager.current_step()
            managed.zero_grad()
            schedule.step(*[inputs] * (stage == 0), target=targets if stage == stages - 1 else None)
            gradients = [parameter.grad for parameter in module.parameters()]
            flat = torch.nn.utils.parameters_to_vector(gradients)
            manager.allreduce(flat).wait()
            torch.nn.utils.vector_to_parameters(flat, gradients)
            managed.step()
            if arguments.rank == 0 and manager.current_step() > before:
                done = {"step": manager.current_step(), "ns": time.monotonic_ns()}
                print(json.dumps({**done, "replicas": manager.num_participants()}), file=log)


if __name__ == "__main__":
    main()
