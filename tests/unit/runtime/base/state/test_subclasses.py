"""Tensor subclasses are restored through their inner tensors. tests/interop/test_subclasses.py has torchao's."""

import pytest
import torch
from torch import nn

from holdfast.proto.errors import ConfigError
from holdfast.runtime.base.state import subclasses
from holdfast.runtime.protect.state.script_state import ScriptState

from support.keeping import Keeper, save


class Scaled(torch.Tensor):
    """Integers with a scale. Without a scale, it only wraps float values."""

    @staticmethod
    def __new__(cls, codes, scale, context):
        return torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32)

    def __init__(self, codes, scale, context):
        self.codes = codes
        self.scale = scale
        self.context = context

    @classmethod
    def of(cls, values):
        scale = values.abs().max() / 127
        return cls((values / scale).round().to(torch.int8), scale, {"dtype": torch.int8, "block": values.shape})

    def plain(self):
        return self.codes if self.scale is None else self.codes * self.scale

    def __tensor_flatten__(self):
        return ["codes"] if self.scale is None else ["codes", "scale"], self.context

    @classmethod
    def __tensor_unflatten__(cls, inner, context, outer_size, outer_stride):
        return cls(inner["codes"], inner.get("scale"), context)

    @classmethod
    def __torch_dispatch__(cls, func, types, args, kwargs=None):
        assert func is torch.ops.aten.detach.default, func
        return cls(args[0].codes, args[0].scale, args[0].context)


class QuantizedMomentum(torch.optim.Optimizer):
    """Each update replaces the inner tensors of its state."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})

    @torch.no_grad()
    def step(self):
        for parameter in [p for p in self.param_groups[0]["params"] if p.grad is not None]:
            momentum = self.state[parameter].setdefault("momentum", Scaled.of(parameter.grad))
            assert momentum.context == {"dtype": torch.int8, "block": parameter.shape}
            vars(momentum).update(vars(Scaled.of(momentum.plain() / 2 + parameter.grad)))
            parameter.sub_(momentum.plain(), alpha=0.1)


class Script:
    def __init__(self, seed):
        torch.manual_seed(seed)
        self.model = nn.Linear(4, 4)
        self.model.quantized = nn.Parameter(Scaled.of(torch.randn(4, 4)), requires_grad=False)
        self.model.wrapped = nn.Parameter(Scaled(torch.randn(4, 4), None, None), requires_grad=False)
        self.optimizer = QuantizedMomentum(self.model.parameters())
        self.state = ScriptState(dict(vars(self)), rank=0, world_size=1, device=torch.device("cpu"))

    def train(self, steps):
        for _ in range(steps):
            inputs = torch.randn(3, 4) @ self.model.quantized.plain() @ self.model.wrapped.plain()
            self.model(inputs).tanh().sum().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.state.step += 1
            self.state.entries()


def test_weights_and_optimizer_state_return_from_memory_and_from_disk(host, tmp_path):
    unbroken = Script(0)
    keeper = Keeper(unbroken.state, 0, 1, host.manager_socket)
    unbroken.train(3)
    keeper.keep()
    save(host.manager_socket, 3, 1, tmp_path)
    unbroken.train(2)
    weights = [entry.name for entry in unbroken.state.entries() if entry.state == "weight"]
    assert weights == ["weight", "bias", "quantized.codes", "quantized.scale", "wrapped"]
    for way in ("from_memory", "from_disk"):
        script = Script(1)
        getattr(Keeper(script.state, 0, 1, host.manager_socket, tmp_path), way)(3)
        script.train(2)
        assert torch.equal(script.model.weight, unbroken.model.weight)


def test_a_context_that_cannot_be_stored_is_refused():
    with pytest.raises(ConfigError, match=r"momentum, a Scaled: its __tensor_flatten__\(\) returns a range"):
        subclasses.outline_of(Scaled(torch.ones(2), None, range(2)), "momentum")


@pytest.mark.parametrize("name", [["builtins", "print"], ["not_imported", "Scaled"], ["torch", "Tensor"]])
def test_an_outline_creates_only_an_imported_subclass(name):
    outline = subclasses.outline_of(Scaled.of(torch.ones(2)), "momentum") | {subclasses.CLASS: name}
    with pytest.raises(ConfigError, match="import it before training"):
        subclasses.rebuilt(outline, lambda path: torch.ones(2))
