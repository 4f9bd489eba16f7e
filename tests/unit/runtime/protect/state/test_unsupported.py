"""Setups that protect() cannot snapshot are refused at once, by name."""

import sys
from collections.abc import Iterator
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.optim import ZeroRedundancyOptimizer, _apply_optimizer_in_backward
from torch.distributed.tensor import DTensor, Partial
from torch.nn.parallel import DistributedDataParallel
from torch.testing._internal.distributed.fake_pg import FakeStore

from holdfast.proto.errors import ConfigError
from holdfast.runtime.protect.state.registration import state_of
from holdfast.runtime.protect.state.script_state import ScriptState


@pytest.fixture(autouse=True)
def group(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setitem(sys.modules, "megatron", ModuleType("megatron"))  # the package of the stand-ins below
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=2)
    yield
    dist.destroy_process_group()


def overlapped(model: nn.Module) -> list[Any]:
    return [model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, overlap_with_ddp=True, lr=0.1)]


def in_backward(model: nn.Module) -> list[Any]:
    _apply_optimizer_in_backward(torch.optim.SGD, model.parameters(), {"lr": 0.1})
    return [model]


def fused(model: nn.Module) -> list[Any]:
    wrapper = DistributedDataParallel(model)
    wrapper._register_fused_optim(torch.optim.SGD, 0.1)
    return [wrapper]


def megatron(model: nn.Module) -> list[Any]:
    base = type("MegatronOptimizer", (), {"__module__": "megatron.core.optimizer.optimizer"})
    return [model, type("DistributedOptimizer", (base,), {"config": SimpleNamespace(optimizer_cpu_offload=True)})()]


def partial_sums(model: nn.Module) -> list[Any]:
    model.bias = nn.Parameter(DTensor.from_local(torch.ones(2), init_device_mesh("cpu", (2,)), [Partial()]))
    return [model]


@pytest.mark.parametrize(
    ("make", "name"),
    [
        (overlapped, "overlap_with_ddp=True"),
        (in_backward, "_apply_optimizer_in_backward"),
        (fused, "_register_fused_optim"),
        (megatron, "Megatron.*optimizer_cpu_offload"),
        (partial_sums, "Partial"),
    ],
)
def test_an_unsupported_setup_is_refused_by_its_name(make: Any, name: str) -> None:
    objects = {f"object{number}": one for number, one in enumerate(make(nn.Linear(2, 2)))}
    with pytest.raises(ConfigError, match=name):
        ScriptState(objects, rank=0, world_size=2, device=torch.device("cpu"))


def test_megatrons_late_gather_is_refused_without_a_declaration() -> None:
    config = SimpleNamespace(overlap_param_gather=True)
    kind = type("MegatronModule", (nn.Module,), {"__module__": "megatron.core.module", "ddp_config": config})
    with pytest.raises(ConfigError, match="overlap_param_gather needs"):
        state_of({"model": kind()}, rank=0, world_size=2, device=torch.device("cpu"))
