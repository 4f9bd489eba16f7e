"""The loop of ddp_loop.py under torchft. Each process is a replica group, and replica 0 hosts the lighthouse.

The script runs in torchft's environment and trains until it is killed. Each committed step appends a line with the
number of participating replicas to DIR/steps-REPLICA.jsonl.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torchft
from torchft.coordination import LighthouseServer

from holdfast.benchmarks.baselines.ddp_loop import build, loss

REPLICAS = 2


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--dir", type=Path, required=True)
    parser.add_argument("--preset", required=True)
    parser.add_argument("--replica", type=int, required=True)
    parser.add_argument("--tuned", action="store_true")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    module, optimizer, loader = build(arguments.preset, arguments.replica, REPLICAS)
    quick = {"heartbeat_timeout_ms": 500, "quorum_tick_ms": 20} if arguments.tuned else {}
    timeout = {"timeout": timedelta(seconds=10)} if arguments.tuned else {}
    meeting = dist.FileStore(str(arguments.dir / "meeting"), REPLICAS)
    if arguments.replica == 0:
        lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=1, **quick)
        meeting.set("port", lighthouse.address().rpartition(":")[2])

    def load(state: dict[str, Any]) -> None:
        module.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    manager = torchft.Manager(
        pg=torchft.ProcessGroupGloo(**timeout), load_state_dict=load,
        state_dict=lambda: {"model": module.state_dict(), "optimizer": optimizer.state_dict()},
        min_replica_size=1, replica_id=str(arguments.replica), rank=0, world_size=1, hostname="127.0.0.1",
        store_addr="127.0.0.1", store_port=store.port, lighthouse_addr=f"http://127.0.0.1:{int(meeting.get('port'))}",
        **timeout,
    )  # fmt: skip
    managed = torchft.Optimizer(manager, optimizer)
    with (arguments.dir / f"steps-{arguments.replica}.jsonl").open("a", buffering=1) as log:
        for tokens, targets in loader:
            before = manager.current_step()
            managed.zero_grad()
            loss(module(tokens), targets).backward()
            # torchft 0.2.0's DistributedDataParallel fails an assertion in its hook when a peer dies under gloo.
            gradients = [parameter.grad for parameter in module.parameters()]
            flat = torch.nn.utils.parameters_to_vector(gradients)
            manager.allreduce(flat).wait()
            torch.nn.utils.vector_to_parameters(flat, gradients)
            managed.step()
            if manager.current_step() > before:
                done = {"step": manager.current_step(), "ns": time.monotonic_ns(), "pid": os.getpid()}
                log.write(json.dumps({**done, "replicas": manager.num_participants()}) + "\n")


if __name__ == "__main__":
    main()
