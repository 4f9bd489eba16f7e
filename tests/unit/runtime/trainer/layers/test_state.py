"""A rank's named state is built identically in every layout, and is snapshotted and restored bit for bit."""

import copy
import random
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from holdfast.ckpt.memory import metadata as blob
from holdfast.proto.errors import ConfigError
from holdfast.runtime.trainer.layers.state import ModelState, build_layer, check_layers
from holdfast.runtime.trainer.loss_scaler import LossScaler
from holdfast.runtime.trainer.rollback import Undo

CPU = torch.device("cpu")
Make = Callable[[list[nn.Parameter]], torch.optim.Optimizer]


def block() -> nn.Module:
    return nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3))


def make_state(make: Make, scheduler: Any = None, user: dict[str, Any] | None = None) -> ModelState:
    modules = {layer: build_layer(block, layer, 0, CPU) for layer in (4, 2)}
    return ModelState(modules, make, scheduler, user or {})


def train(state: ModelState, steps: int, seed: int) -> None:
    generator = torch.Generator().manual_seed(seed)
    for _ in range(steps):
        for module in state.modules.values():
            module(torch.randn(5, 3, generator=generator))
        state.apply_gradients({k: torch.randn(p.shape, generator=generator) for k, p in state.parameters.items()})


def captured(state: ModelState) -> tuple[dict[tuple[str, str], torch.Tensor], Any]:
    """Return the state as a snapshot stores it: copied tensors, and encoded and decoded metadata."""
    coded, extra = blob.encode(state.metadata(), is_tensor=lambda v: isinstance(v, torch.Tensor))
    tensors = {(e.name, e.state): e.tensor.clone() for e in state.entries()}
    return tensors, blob.decode(coded, [tensor.clone() for _, tensor in extra])


OPTIMIZERS: dict[str, Make] = {
    "adamw": lambda p: torch.optim.AdamW(p, lr=1e-2),
    "amsgrad": lambda p: torch.optim.Adam(p, lr=1e-2, amsgrad=True),
    "sgd without state": lambda p: torch.optim.SGD(p, lr=1e-2),
    "momentum": lambda p: torch.optim.SGD(p, lr=1e-2, momentum=0.9),
    "rmsprop": lambda p: torch.optim.RMSprop(p, lr=1e-2, centered=True),
    "adagrad": lambda p: torch.optim.Adagrad(p, lr=1e-2),
    "nadam": lambda p: torch.optim.NAdam(p, lr=1e-2),
    "two groups": lambda p: torch.optim.AdamW([{"params": p[:1], "lr": 1e-3}, {"params": p[1:]}], lr=1e-2),
    "tensor rate": lambda p: torch.optim.AdamW(p, lr=torch.tensor(1e-2), foreach=False),
}
SCHEDULERS: dict[str, Any] = {
    "step": lambda o: torch.optim.lr_scheduler.StepLR(o, 2, 0.5),
    "multi step": lambda o: torch.optim.lr_scheduler.MultiStepLR(o, [1, 3, 3, 5]),
    "one cycle": lambda o: torch.optim.lr_scheduler.OneCycleLR(o, 0.1, 20, cycle_momentum=False),
    "cosine restarts": lambda o: torch.optim.lr_scheduler.CosineAnnealingWarmRestarts(o, 3, 2),
    "lambda": lambda o: torch.optim.lr_scheduler.LambdaLR(o, lambda step: 0.9**step),
    "sequential": lambda o: torch.optim.lr_scheduler.SequentialLR(
        o,
        [torch.optim.lr_scheduler.LinearLR(o, 0.1, 1.0, 3), torch.optim.lr_scheduler.ExponentialLR(o, 0.9)],
        milestones=[3],
    ),
}


@pytest.mark.parametrize("scheduler", SCHEDULERS)
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_a_fresh_process_that_loads_a_state_trains_on_with_the_same_bits(optimizer: str, scheduler: str) -> None:
    survivor = make_state(OPTIMIZERS[optimizer], SCHEDULERS[scheduler])
    train(survivor, 4, seed=1)
    tensors, metadata = captured(survivor)
    replacement = make_state(OPTIMIZERS[optimizer], SCHEDULERS[scheduler])
    replacement.load(tensors, metadata)
    for state in (survivor, replacement):
        train(state, 3, seed=2)
    expected, found = captured(survivor), captured(replacement)
    assert found[0].keys() == expected[0].keys()
    assert all(torch.equal(found[0][key], expected[0][key]) for key in expected[0])
    assert str(found[1]) == str(expected[1])


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_a_rolled_back_survivor_discards_its_later_state(optimizer: str) -> None:
    state = make_state(OPTIMIZERS[optimizer])
    before = captured(state)  # there is no optimizer state yet, so the rollback must remove it
    train(state, 2, seed=1)
    state.load(*before)
    after = captured(state)
    assert after[0].keys() == before[0].keys()
    assert all(torch.equal(after[0][key], before[0][key]) for key in before[0])
    assert str(after[1]) == str(before[1])


def test_entry_names_contain_the_layer_the_path_and_the_kind() -> None:
    state = make_state(OPTIMIZERS["adamw"])
    train(state, 1, seed=1)
    named = {(entry.name, entry.state) for entry in state.entries()}
    assert {("2.0.weight", "weight"), ("2.0.weight", "exp_avg"), ("4.1.running_mean", "buffer")} <= named
    assert {entry.state for entry in state.entries() if entry.early} == {"buffer"}
    assert next(iter(state.parameters)) == (2, "0.weight"), "in the order of the units, whatever the dict's was"


def test_a_layer_is_built_the_same_whatever_was_built_before_and_touches_no_generator() -> None:
    torch.manual_seed(1)
    random.seed(1)
    np.random.seed(1)
    alone = build_layer(block, 3, 0, CPU)
    drawn = (torch.rand(1).item(), random.random(), np.random.random())
    torch.manual_seed(1)
    random.seed(1)
    np.random.seed(1)
    assert drawn == (torch.rand(1).item(), random.random(), np.random.random())
    build_layer(block, 2, 0, CPU)
    again = build_layer(block, 3, 0, CPU)
    assert torch.equal(alone.get_parameter("0.weight"), again.get_parameter("0.weight"))
    assert not torch.equal(again.get_parameter("0.weight"), build_layer(block, 4, 0, CPU).get_parameter("0.weight"))


def test_an_optimizer_made_for_the_whole_model_updates_what_is_trained_here() -> None:
    model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3).requires_grad_(False), nn.Linear(3, 3))
    state = ModelState({0: model[0], 1: model[1]}, lambda p: torch.optim.AdamW(model.named_parameters()), None, {})
    state.apply_gradients({key: torch.ones_like(p) for key, p in state.parameters.items()})
    assert state.groups()[0]["names"] == ["0.weight", "0.bias"]
    assert {entry.name for entry in state.entries() if entry.state == "exp_avg"} == {"0.weight", "0.bias"}
    with pytest.raises(ConfigError, match="the optimizer has none of the parameters that its function was given"):
        ModelState({0: model[0]}, lambda p: torch.optim.AdamW(copy.deepcopy(p)), None, {})


def test_frozen_parameters_are_kept_but_not_trained_and_a_rank_may_have_nothing_to_train() -> None:
    frozen = nn.Linear(2, 2).requires_grad_(False)
    state = ModelState({0: frozen, 1: nn.ReLU()}, OPTIMIZERS["adamw"], SCHEDULERS["step"], {})
    assert state.parameters == {}
    assert state.optimizer is state.scheduler is None
    assert state.learning_rate != state.learning_rate
    tensors, metadata = captured(state)
    assert set(tensors) == {("0.weight", "weight"), ("0.bias", "weight")}
    state.apply_gradients({})
    state.load({key: value + 1 for key, value in tensors.items()}, metadata)
    assert torch.equal(frozen.weight, tensors[("0.weight", "weight")] + 1)


class Remembers:
    """A user object whose state_dict() refers to values that it continues to modify."""

    def __init__(self) -> None:
        self.seen: list[int] = []

    def state_dict(self) -> dict[str, Any]:
        return {"seen": self.seen}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.seen = state["seen"]


def test_an_unfinished_step_leaves_no_trace_in_buffers_objects_and_generators() -> None:
    mine = Remembers()
    state = make_state(OPTIMIZERS["adamw"], user={"mine": mine})
    before = copy.deepcopy(captured(state))
    torch.manual_seed(3)
    random.seed(3)
    np.random.seed(3)
    undo = Undo(state, CPU)
    drawn = (torch.rand(1).item(), random.random(), np.random.random())
    mine.seen.append(1)
    for module in state.modules.values():
        module(torch.randn(5, 3))
    assert not torch.equal(
        captured(state)[0][("2.1.running_mean", "buffer")], before[0][("2.1.running_mean", "buffer")]
    )
    undo.restore()
    assert mine.seen == []
    assert (torch.rand(1).item(), random.random(), np.random.random()) == drawn
    assert all(torch.equal(tensor, before[0][key]) for key, tensor in captured(state)[0].items())


def test_a_snapshot_of_another_model_is_refused_by_name() -> None:
    state = make_state(OPTIMIZERS["adamw"])
    tensors, metadata = captured(state)
    del tensors[("4.0.bias", "weight")]
    with pytest.raises(ConfigError, match=r"the snapshot is missing weight 4\.0\.bias"):
        state.load(tensors, metadata)


def test_an_invalid_layer_is_reported_with_its_index() -> None:
    with pytest.raises(ConfigError, match=r"layers\[1\] is a str"):
        check_layers([nn.ReLU(), "relu"])
    with pytest.raises(ConfigError, match="layers must be a list of modules"):
        check_layers(nn.Linear(1, 1))  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="layer 5 is neither a module nor a function that returns one"):
        build_layer(lambda: 3, 5, 0, CPU)  # type: ignore[arg-type, return-value]


def test_a_restored_loss_scale_grows_at_the_same_step_as_an_uninterrupted_one() -> None:
    unbroken, restored = LossScaler("dynamic", growth_interval=3), LossScaler("dynamic", growth_interval=3)
    for finite in (False, True, True):
        unbroken.update(finite)
    restored.load_state_dict(unbroken.state_dict())
    for scaler in (unbroken, restored):
        scaler.update(True)
    assert restored.scale == unbroken.scale == 65536.0
