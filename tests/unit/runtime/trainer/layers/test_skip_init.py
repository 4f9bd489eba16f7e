"""A layer that is built without initialising its weights is otherwise identical to one that is built normally."""

import functools
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn

from holdfast.proto.errors import ConfigError
from holdfast.runtime.base.state.skip_init import unfilled
from holdfast.runtime.trainer.layers.state import make_layer

CPU = torch.device("cpu")


def linear(then: Callable[[nn.Linear], Any]) -> Callable[[], nn.Module]:
    """Return a layer function that stores the result of `then` where snapshots do not include it."""

    def make() -> nn.Module:
        layer = nn.Linear(4, 4)
        layer.kept = then(layer)
        return layer

    return make


def as_hugging_face_does(layer: nn.Linear) -> None:
    layer.weight.data.normal_(std=0.02)
    layer.bias.data.zero_()


def unregistered(_: nn.Linear) -> list[nn.Parameter]:
    parameter = nn.Parameter(torch.zeros(3))
    parameter.data.normal_()
    return [parameter]


def forked() -> nn.Module:
    with torch.random.fork_rng():
        return linear(lambda _: torch.rand(3))()


def careful() -> nn.Module:
    layer = nn.Linear(4, 4)
    try:
        layer.kept = layer.weight.sum().item()
    except Exception:
        layer.kept = 0.0
    return layer


QUICK = {
    "linear": lambda: nn.Linear(4, 4),
    "embedding": lambda: nn.Embedding(4, 4, padding_idx=0),
    "transformer": lambda: nn.TransformerEncoderLayer(8, 2, 16),
    "convolution in bfloat16": lambda: nn.Sequential(nn.Conv2d(2, 2, 3), nn.BatchNorm2d(2)).to(torch.bfloat16),
    "initialised again": linear(as_hugging_face_does),
    "pretrained": linear(lambda layer: bool(layer.load_state_dict({"weight": torch.eye(4), "bias": torch.ones(4)}))),
    "truncated as timm does": linear(lambda layer: len(layer.weight.data.uniform_(-1, 1).erfinv_().clamp_(-2, 2))),
    "a table": linear(lambda _: torch.arange(4.0).cos()),
    "a generator of its own": linear(lambda _: torch.rand(3, generator=torch.Generator().manual_seed(1))),
}
IN_FULL = {
    "a random table": linear(lambda _: torch.rand(3)),
    "a table filled at random": linear(lambda _: torch.empty(3).normal_()),
    "a random number": linear(lambda _: torch.rand(()).item()),
    "a copy of the weight": linear(lambda layer: layer.weight.detach().clone()),
    "a converted copy": linear(lambda layer: layer.weight.detach().to(torch.float64)),
    "some of its rows": linear(lambda layer: layer.weight.data[[0, 1]]),
    "copied into a table": linear(lambda layer: torch.empty(4, 4).copy_(layer.weight.data)),
    "its values": linear(lambda layer: layer.weight.tolist()),
    "the weight of a layer that is dropped": linear(lambda _: nn.Linear(2, 2).weight.data),
    "a parameter that is not registered": linear(unregistered),
    "generators that are set back": forked,
    "errors that are swallowed": careful,
}


@pytest.mark.parametrize("name", [*QUICK, *IN_FULL])
def test_everything_but_the_parameters_matches_a_normal_build(name: str) -> None:
    make = (QUICK | IN_FULL)[name]
    full, quick = (make_layer(make, 3, 0, CPU, filled=filled) for filled in (True, False))
    assert [(p.shape, p.dtype) for p in quick.parameters()] == [(p.shape, p.dtype) for p in full.parameters()]
    kept = [[getattr(layer, "kept", None), *layer.buffers()] for layer in (quick, full)]
    torch.testing.assert_close(*kept, rtol=0, atol=0)


@pytest.mark.parametrize("name", QUICK)
def test_ordinary_layers_draw_nothing(name: str) -> None:
    before = torch.get_rng_state()
    assert unfilled(QUICK[name], CPU) is not None
    assert torch.get_rng_state().equal(before)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_tensors_that_a_function_cached_in_an_abandoned_attempt_are_initialised(dtype: torch.dtype) -> None:
    @functools.cache
    def projection() -> nn.Linear:
        torch.manual_seed(7)
        made = nn.Linear(8, 8)
        made.weight.data.mul_(3)
        return made.to(dtype)

    def make() -> nn.Module:
        layer = nn.Module()
        layer.register_buffer("table", projection().weight.detach().clone(), persistent=False)
        return layer

    quick = make_layer(make, 0, 0, CPU, filled=False)
    projection.cache_clear()
    assert quick.table.equal(make_layer(make, 0, 0, CPU).table)


def test_a_failing_layer_function_reports_its_error() -> None:
    with pytest.raises(ConfigError, match=r"layer 3 cannot be built: .*negative dimension"):
        make_layer(lambda: nn.Linear(-1, 2), 3, 0, CPU, filled=False)
