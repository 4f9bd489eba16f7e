"""Ranks with tensor parallelism or a ZeroRedundancyOptimizer. See sharded.py, whose functions these resemble."""

import hashlib
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import DTensor, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.distributed.tensor.placement_types import _StridedShard

from holdfast.runtime.protect.state.script_state import ScriptState

from support.keeping import Keeper


def distribute(model: nn.Sequential, layout: str) -> None:
    """Shard the model. No dim is divisible by four, and the last layer has fewer rows than there are ranks."""
    if layout in ("2x2", "1x4"):
        mesh = init_device_mesh("cpu", tuple(map(int, layout.split("x"))), mesh_dim_names=("dp", "tp"))
        parallelize_module(model, mesh["tp"], {"0": ColwiseParallel(), "1": RowwiseParallel()})
        fully_shard(model, mesh=mesh["dp"])
    elif layout == "columns":
        mesh = init_device_mesh("cpu", (dist.get_world_size(),))
        for layer, placement in zip(model, (_StridedShard(0, split_factor=2), Shard(1), Shard(1)), strict=True):
            layer.weight = nn.Parameter(distribute_tensor(layer.weight.detach(), mesh, [placement], src_data_rank=None))
    elif layout == "rows":
        fully_shard(model)


class Script:
    """A model, its optimizer and a scheduler in one of the layouts."""

    def __init__(self, rank: Any, layout: str, seed: int) -> None:
        torch.manual_seed(seed)
        self.model = nn.Sequential(nn.Linear(5, 14), nn.Linear(14, 7), nn.Linear(7, 1))
        distribute(self.model, layout)
        groups = [{"params": [*self.model[0].parameters()], "lr": 0.01}, {"params": [*self.model[1:].parameters()]}]
        if layout == "zero":
            self.optimizer = ZeroRedundancyOptimizer(groups, torch.optim.AdamW, parameters_as_bucket_view=True, lr=0.1)
        else:
            self.optimizer = torch.optim.AdamW(groups, lr=0.1)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)
        objects = {"model": self.model, "optimizer": self.optimizer, "scheduler": self.scheduler}
        self.state = ScriptState(objects, rank=rank.rank, world_size=rank.world_size, device=torch.device("cpu"))

    def train(self, steps: int) -> None:
        """The gradients depend only on each element's own weight, so that all layouts compute the same bits."""
        for _ in range(steps):
            self.state.step += 1
            for parameter in self.model.parameters():
                parameter.grad = parameter.detach() * self.state.step
            self.optimizer.step()
            self.scheduler.step()

    def gathered(self) -> dict[str, str]:
        """The digest of every logical tensor, as torch gathers it."""
        found = {"lr": str([group["lr"] for group in self.optimizer.param_groups])}
        states = getattr(self.optimizer, "optim", self.optimizer).state
        for name, parameter in self.model.named_parameters():
            for state, tensor in {"weight": parameter.detach(), **states.get(parameter, {})}.items():
                found[f"{name}@{state}"] = digest(tensor.full_tensor() if isinstance(tensor, DTensor) else tensor)
        of_ranks: list[Any] = [None] * dist.get_world_size()
        dist.all_gather_object(of_ranks, found)
        return {key: " or ".join({one[key] for one in of_ranks if key in one}) for one in of_ranks for key in one}

    def local(self) -> list[str]:
        """The digests of this rank's part of the state."""
        return sorted(f"{entry.name}@{entry.state} {digest(entry.tensor)}" for entry in self.state.entries())


def digest(tensor: torch.Tensor) -> str:
    return f"{tuple(tensor.shape)} {hashlib.sha256(tensor.contiguous().numpy().tobytes()).hexdigest()}"


def train(rank: Any, layout: str, manager_socket: str, drifts: bool = False) -> dict[str, Any]:
    """Train three steps and snapshot the state. With `drifts`, the replicas of the last layer's shards differ."""
    rank.torch_group()
    script = Script(rank, layout, 0)
    keeper = Keeper(script.state, rank.rank, rank.world_size, manager_socket)
    if drifts:
        script.model[2].weight.detach().to_local().add_(rank.rank)
    script.train(3)
    keeper.keep()
    return {"state": script.gathered(), "local": script.local(), "plan": script.state.plan_digest.hex()}


def restore(rank: Any, layouts: list[str], manager_socket: str, folder: str) -> dict[str, list[dict[str, Any]]]:
    """Restore the state in each layout: from memory, and from disk after further training."""
    rank.torch_group()
    found: dict[str, list[dict[str, Any]]] = {}
    for layout in layouts:
        script = Script(rank, layout, 1)
        keeper = Keeper(script.state, rank.rank, rank.world_size, manager_socket, folder)
        for way in (keeper.from_memory, keeper.from_disk):
            way(3)
            found.setdefault(layout, []).append({"state": script.gathered(), "local": script.local()})
            script.train(1)
    return found
