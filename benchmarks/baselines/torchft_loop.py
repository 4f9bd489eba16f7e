"""The loop of ddp_loop.py under torchft. Each process is a replica group, and replica 0 hosts the lighthouse.

The script runs in torchft's environment and trains until it is killed. Each committed step appends a line with the
number of participating replicas to DIR/steps-REPLICA.jsonl.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torchft
from torchft.coordination import LighthouseServer

from holdfast.benchmarks.baselines.ddp_loop import build, loss

REPLICAS = 2
QUICK = {"heartbeat_timeout_ms": 500, "quorum_tick_ms": 20}
"""Lighthouse settings that detect a failure sooner than the defaults do."""


class Replica:
    """A model under torchft's Manager. The replicas find the lighthouse through a file in `folder`."""

    def __init__(
        self,
        module: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        folder: Path,
        number: int,
        lighthouse: dict[str, int],
        **timeout: timedelta,
    ) -> None:
        meeting = dist.FileStore(str(folder / "meeting"))
        if number == 0:
            self._lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=1, **lighthouse)
            meeting.set("port", self._lighthouse.address().rpartition(":")[2])

        def load(state: dict[str, Any]) -> None:
            module.load_state_dict(state["model"])
            optimizer.load_state_dict(state["optimizer"])

        self._store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        self.manager = torchft.Manager(
            pg=torchft.ProcessGroupGloo(**timeout), load_state_dict=load,
            state_dict=lambda: {"model": module.state_dict(), "optimizer": optimizer.state_dict()},
            min_replica_size=1, replica_id=str(number), rank=0, world_size=1, hostname="127.0.0.1",
            store_addr="127.0.0.1", store_port=self._store.port,
            lighthouse_addr=f"http://127.0.0.1:{int(meeting.get('port'))}", **timeout,
        )  # fmt: skip
        self._module, self._optimizer = module, torchft.Optimizer(self.manager, optimizer)

    def step(self, forward: Callable[[], torch.Tensor]) -> float:
        """Attempt one step, and return its loss. The manager's step count shows whether it was committed."""
        self._optimizer.zero_grad()
        (value := forward()).backward()
        # torchft 0.2.0's DistributedDataParallel fails an assertion in its hook when a peer dies under gloo.
        gradients = [parameter.grad for parameter in self._module.parameters()]
        flat = torch.nn.utils.parameters_to_vector(gradients)
        self.manager.allreduce(flat).wait()
        torch.nn.utils.vector_to_parameters(flat, gradients)
        self._optimizer.step()
        return value.item()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--dir", type=Path, required=True)
    parser.add_argument("--preset", required=True)
    parser.add_argument("--replica", type=int, required=True)
    parser.add_argument("--tuned", action="store_true")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    module, optimizer, loader = build(arguments.preset, arguments.replica, REPLICAS)
    timeout = {"timeout": timedelta(seconds=10)} if arguments.tuned else {}
    replica = Replica(module, optimizer, arguments.dir, arguments.replica, QUICK if arguments.tuned else {}, **timeout)
    manager = replica.manager
    with (arguments.dir / f"steps-{arguments.replica}.jsonl").open("a", buffering=1) as log:
        for tokens, targets in loader:
            before = manager.current_step()
            replica.step(lambda: loss(module(tokens), targets))  # noqa: B023
            if manager.current_step() > before:
                done = {"step": manager.current_step(), "ns": time.monotonic_ns(), "pid": os.getpid()}
                log.write(json.dumps({**done, "replicas": manager.num_participants()}) + "\n")


if __name__ == "__main__":
    main()
