"""A layer whose train() and eval() change its weights is restored as it was, whichever mode it is in now."""

import pytest
import torch
from torch import nn

from holdfast.proto.errors import ConfigError
from holdfast.runtime.protect.state.script_state import ScriptState


class Folding(nn.Module):
    """Like loralib's layers, it writes through `.data`."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.randn(4), requires_grad=False)
        self.delta = nn.Parameter(torch.randn(4))
        self.folded = False

    def train(self, mode: bool = True) -> Folding:
        if self.folded == mode:
            self.weight.data += -self.delta.data if mode else self.delta.data
            self.folded = not mode
        return super().train(mode)


def validate_as_lightning(model: nn.Module) -> None:
    model.eval()
    for module in model.modules():
        module.training = True


MOMENTS = {
    "training": lambda model: model.train(),
    "evaluation": lambda model: model.eval(),
    "mixed": lambda model: model.train()[1].eval(),
    "after Lightning's validation": validate_as_lightning,
}


def protect(model: nn.Module) -> ScriptState:
    return ScriptState({"model": model}, rank=0, world_size=1, device=torch.device("cpu"))


def described(model: nn.Module) -> list[object]:
    return [(layer.training, layer.folded, layer.weight.tolist()) for layer in model]


def tensors_of(state: ScriptState) -> dict[tuple[str, str], torch.Tensor]:
    return {(entry.name, entry.state): entry.tensor.clone() for entry in state.entries()}


@pytest.mark.parametrize("is_earlier_release", [False, True])
@pytest.mark.parametrize("at_protect", MOMENTS)
def test_every_mode_is_restored_from_every_other(at_protect: str, is_earlier_release: bool) -> None:
    for at_snapshot in MOMENTS.values():
        for at_restore in MOMENTS.values():
            old, new = (nn.Sequential(Folding(), Folding()) for _ in range(2))
            for model in (old, new):
                MOMENTS[at_protect](model)
            saved, restored = protect(old), protect(new)
            at_snapshot(old)
            at_restore(new)
            metadata = saved.metadata()
            if is_earlier_release:
                del metadata["modes"]
                metadata["switches"] = {str(number): ["folded"] * old[number].folded for number in (0, 1)}
            restored.load(1, tensors_of(saved), metadata)
            assert described(new) == described(old)
            assert restored.set_attributes() == []


def test_a_change_of_mode_is_noticed_during_a_copy_and_in_a_repeated_setup() -> None:
    model = nn.Sequential(Folding())
    model[0].delta.data *= 1e4  # Adding and subtracting it rounds the weight.
    state = protect(model)
    state.mark()
    switched = state.watch_modes()
    assert not switched()
    assert not state.changed()
    model.eval()
    assert switched() == {"0.weight", "0.delta"}
    model.train()
    assert state.changed()


def test_a_change_of_mode_spoils_no_copy_of_weights_that_were_cloned_at_the_commit() -> None:
    model = nn.Sequential(Folding())
    state = protect(model)
    state.copy_early({"0.weight"})
    switched = state.watch_modes()
    state.copy_early({"0.delta"})
    model.eval()
    assert switched() == {"0.delta"}
    switched = state.watch_modes()
    model.train()
    assert switched() == set()


def test_what_train_has_derived_from_the_trained_weights_comes_back_without_a_call() -> None:
    class Caching(nn.Linear):
        cached = None

        def derive(self) -> None:
            self.cached = self.weight.detach().clone()

    class Outer(nn.Sequential):
        def train(self, mode: bool = True) -> Outer:
            calls.append(mode)
            self[0].derive()
            return super().train(mode)

    calls = []
    saved, restored = protect(old := Outer(Caching(2, 2))), protect(new := Outer(Caching(2, 2)))
    old.eval()
    restored.load(1, tensors_of(saved), saved.metadata())
    assert (calls, new.training, new[0].cached.tolist()) == ([False], False, old[0].weight.tolist())


class Scoring(nn.Linear):
    def score(self) -> list[float]:
        return vars(self).setdefault("cache", {}).setdefault("weight", self.weight.detach().clone()).tolist()


class Replacing(Scoring):
    def train(self, mode: bool = True) -> nn.Module:
        if mode:
            self.cache = {}
        return super().train(mode)


class Clearing(Scoring):
    def train(self, mode: bool = True) -> nn.Module:
        if mode and hasattr(self, "cache"):
            self.cache.clear()
        return super().train(mode)


class Deleting(Scoring):
    def train(self, mode: bool = True) -> nn.Module:
        if mode and hasattr(self, "cache"):
            del self.cache
        return super().train(mode)


@pytest.mark.parametrize("kind", [Replacing, Clearing, Deleting])
@pytest.mark.parametrize("is_evaluating", [False, True])
def test_a_cache_that_the_setup_has_filled_from_the_initial_weights_does_not_last(kind, is_evaluating) -> None:
    old, new = kind(2, 2), kind(2, 2)
    for model in (old, new):
        model.eval().score()
    saved, restored = protect(old), protect(new)
    old.train()
    if is_evaluating:
        old.eval().score()
    restored.load(1, tensors_of(saved), saved.metadata())
    assert new.eval().score() == old.weight.tolist()


def test_the_oldest_checkpoints_have_a_flag_only_as_a_changed_attribute() -> None:
    old, new = (nn.Sequential(Folding()) for _ in range(2))
    saved, restored = protect(old), protect(new)
    old.eval()
    metadata = saved.metadata()
    del metadata["modes"]
    restored.load(1, tensors_of(saved), metadata)
    assert described(new) == described(old)


def test_a_flag_that_only_the_forward_pass_sets_is_no_reason_to_call_train() -> None:
    class Calibrating(nn.Linear):
        def forward(self, x: torch.Tensor) -> torch.Tensor:
            self.has_seen_a_batch = True
            return super().forward(x)

        def train(self, mode: bool = True) -> Calibrating:
            pytest.fail("the mode has not changed")

    saved, restored = protect(model := Calibrating(1, 1)), protect(Calibrating(1, 1))
    model(torch.ones(1))
    restored.load(1, tensors_of(saved), saved.metadata())
    assert torch.equal(restored.entries()[0].tensor, model.weight)


def test_an_unrelated_train_method_is_not_called() -> None:
    class Agent(nn.Linear):
        def train(self, episodes: int = 100) -> None:
            pytest.fail("the training has run")

    saved, restored = protect(Agent(1, 1)), protect(Agent(1, 1))
    restored.load(1, tensors_of(saved), saved.metadata())
    assert torch.equal(restored.entries()[0].tensor, saved.entries()[0].tensor)


def test_without_heuristics_a_mode_comes_back_but_a_changed_rate_is_refused_until_it_is_dropped(monkeypatch) -> None:
    old, new = (nn.Sequential(Folding(), nn.Dropout(0.5)) for _ in range(2))
    saved = protect(old)
    saved.outside.load(["StepLR", "a variable: the tensor best", "judged noisy"])
    monkeypatch.setenv("HOLDFAST_HEURISTICS", "off")
    restored = protect(new)
    old.eval()
    restored.load(1, tensors_of(saved), saved.metadata())
    assert described(new[:1]) == described(old[:1])
    assert restored.set_attributes() == []
    assert (restored.outside.essential, restored.outside.variables) == (["StepLR"], ["the tensor best"])

    old[1].p = 0.25
    restored.load(1, tensors_of(saved), saved.metadata())
    with pytest.raises(ConfigError, match=r"module 1 \(Dropout\)\.p.*--heuristics drop"):
        restored.set_attributes()
    new[1].p = 0.25  # as a schedule's load_state_dict() or a framework's hook would
    assert restored.set_attributes() == []
    new[1].p = 0.5
    monkeypatch.setenv("HOLDFAST_HEURISTICS", "drop")
    restored.load(1, tensors_of(saved), saved.metadata())
    assert (new[1].p, restored.set_attributes()) == (0.5, ["module 1 (Dropout).p"])
    assert "module attributes" not in restored.metadata()["user"]
