"""A model under torchft. Import this module only in torchft's environment."""

import contextlib
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
import torchft
from torchft.coordination import LighthouseServer

from holdfast.benchmarks.harness.logged import log_step

HOST = "127.0.0.1"
QUICK = {"heartbeat_timeout_ms": 500, "quorum_tick_ms": 20}
"""Lighthouse settings that detect a failure sooner than the defaults do."""
TUNED = {"lighthouse": QUICK, "timeout": timedelta(seconds=10)}


class Replica:
    """One rank of a replica group. The first rank of group 0 hosts the lighthouse, which a file announces."""

    def __init__(
        self,
        module: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        number: int,
        lighthouse: dict[str, int] | None = None,
        rank: int = 0,
        world_size: int = 1,
        **timeout: timedelta,
    ) -> None:
        meeting = dist.FileStore("meeting")
        if number == rank == 0:
            self._lighthouse = LighthouseServer(bind=f"{HOST}:0", min_replicas=1, **(lighthouse or {}))
            meeting.set("port", self._lighthouse.address().rpartition(":")[2])
        if rank == 0:
            self._store = dist.TCPStore(HOST, 0, is_master=True, wait_for_workers=False)
            meeting.set(f"store {number}", str(self._store.port))

        def load(state: dict[str, Any]) -> None:
            module.load_state_dict(state["model"])
            optimizer.load_state_dict(state["optimizer"])

        self.manager = torchft.Manager(
            pg=torchft.ProcessGroupGloo(**timeout), load_state_dict=load,
            state_dict=lambda: {"model": module.state_dict(), "optimizer": optimizer.state_dict()},
            min_replica_size=1, replica_id=str(number), rank=rank, world_size=world_size, hostname=HOST,
            store_addr=HOST, store_port=int(meeting.get(f"store {number}")),
            lighthouse_addr=f"http://{HOST}:{int(meeting.get('port'))}", **timeout,
        )  # fmt: skip
        self._module = module
        self._optimizer = torchft.Optimizer(self.manager, optimizer)

    @contextlib.contextmanager
    def step(self, log_as: int | None = None) -> Iterator[None]:
        """Attempt a step with the gradients that the body computes. If it commits, log it as that of rank `log_as`."""
        before = self.manager.current_step()
        self._optimizer.zero_grad()
        yield
        # torchft 0.2.0's DistributedDataParallel fails an assertion in its hook when a peer dies under gloo.
        gradients = [parameter.grad for parameter in self._module.parameters()]
        flat = torch.nn.utils.parameters_to_vector(gradients)
        self.manager.allreduce(flat).wait()
        torch.nn.utils.vector_to_parameters(flat, gradients)
        self._optimizer.step()
        if log_as is not None and self.manager.current_step() > before:
            log_step(log_as, self.manager.current_step(), replicas=self.manager.num_participants())
