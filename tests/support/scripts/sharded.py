"""Ranks under FSDP2, under DDP or alone. They train and snapshot a state, or restore it and report its digests.

run_ranks("sharded.py:train", 4, {"mesh": [4], ...})          digests of the gathered state, by name
run_ranks("sharded.py:restore", 3, {"mesh": [3], ...})        the same, after restoring into 3 other processes
"""

import hashlib
from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from holdfast.runtime.protect.state.script_state import ScriptState

from support.keeping import Keeper


class Script:
    """Has tied and frozen layers, and row counts that are not divisible by, or smaller than, the number of ranks."""

    def __init__(self, rank: Any, mesh: list[int], seed: int) -> None:
        rank.torch_group()
        torch.manual_seed(seed)
        self.model = nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 5), nn.Linear(5, 5), nn.Linear(5, 1))
        self.model[2].requires_grad_(False)
        self.wrapped: nn.Module = self.model
        if mesh:
            names = ("replicate", "shard")[-len(mesh) :]
            fully_shard(self.model[0], mesh=(on := init_device_mesh("cpu", tuple(mesh), mesh_dim_names=names)))
            fully_shard(self.model, mesh=on)
        elif rank.world_size > 1:
            self.wrapped = DistributedDataParallel(self.model)
        trained = [parameter for parameter in self.model.parameters() if parameter.requires_grad]
        self.optimizer = torch.optim.AdamW([{"params": trained[:2], "lr": 0.01}, {"params": trained[2:]}], lr=0.1)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)
        objects = {"model": self.wrapped, "optimizer": self.optimizer, "scheduler": self.scheduler}
        self.state = ScriptState(objects, rank=rank.rank, world_size=rank.world_size, device=torch.device("cpu"))

    def train(self, steps: int) -> None:
        for _ in range(steps):
            self.state.step += 1
            self.wrapped(torch.full((2, 5), self.state.step / 3)).square().sum().backward()
            self.optimizer.step()
            self.scheduler.step()
            self.optimizer.zero_grad()

    def gathered(self) -> dict[str, str]:
        """Every logical tensor as shape and digest."""
        found = {}
        for name, parameter in self.model.named_parameters():
            kept = {"weight": parameter.detach(), **self.optimizer.state.get(parameter, {})}
            for state, tensor in kept.items():
                whole = tensor.full_tensor() if isinstance(tensor, DTensor) else tensor
                digest = hashlib.sha256(whole.contiguous().numpy().tobytes()).hexdigest()
                found[f"{name}@{state}"] = f"{tuple(whole.shape)} {whole.dtype} {digest}"
        return found | {"lr": str([group["lr"] for group in self.optimizer.param_groups])}


def train(rank: Any, mesh: list[int], manager_socket: str) -> dict[str, Any]:
    """Train three steps, run an evaluation that leaves the weights unsharded, then snapshot and gather the state."""
    script = Script(rank, mesh, 0)
    keeper = Keeper(script.state, rank.rank, rank.world_size, manager_socket)
    script.train(3)
    with torch.no_grad():
        script.model(torch.ones(1, 5))
    keeper.keep()
    if mesh:
        script.model.reshard()
    return {"state": script.gathered(), "peers": list(script.state.peers())}


def restore(rank: Any, mesh: list[int], manager_socket: str, folder: str) -> list[dict[str, Any]]:
    """Restore the state in new processes: from memory, and from disk after they have trained further."""
    script = Script(rank, mesh, 1)
    keeper = Keeper(script.state, rank.rank, rank.world_size, manager_socket, folder)
    found = []
    for way in (keeper.from_memory, keeper.from_disk):
        source_kinds = [one.kind for one in way(3)]
        found.append({"state": script.gathered(), "rungs": source_kinds, "step": script.state.step})
        script.train(1)
    return found
