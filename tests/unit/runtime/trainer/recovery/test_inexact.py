"""The learning rate of rebuilt layers, and the state that a rank retains for recovery without a snapshot."""

import math
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn

from holdfast.proto.recovery.neighbours import NeighbourOptions
from holdfast.runtime.base.recovery.boosts import Boosts
from holdfast.runtime.trainer.layers.state import ModelState
from holdfast.runtime.trainer.recovery.inexact import Lossy
from holdfast.runtime.trainer.recovery.progress import initial_settings, match_group, merge_progress, progress_of

SCHEDULERS: list[Callable[[torch.optim.Optimizer], Any]] = [
    lambda o: torch.optim.lr_scheduler.LambdaLR(o, lambda step: 1 / (step + 1)),
    lambda o: torch.optim.lr_scheduler.ExponentialLR(o, 0.7),
    lambda o: torch.optim.lr_scheduler.CosineAnnealingLR(o, 9),
    lambda o: torch.optim.lr_scheduler.OneCycleLR(o, 0.1, total_steps=20),
]


def parameters(layers: int) -> dict[int, list[nn.Parameter]]:
    generator = torch.Generator().manual_seed(3)
    return {layer: [nn.Parameter(torch.randn(5, generator=generator)) for _ in range(2)] for layer in range(layers)}


def train(model: dict[int, list[nn.Parameter]], optimizer: torch.optim.Optimizer, scheduler: Any, steps: int) -> None:
    for step in range(steps):
        for layer, listed in model.items():
            for parameter in listed:
                parameter.grad = torch.sin(parameter.detach() * (layer + 2) + step)
        optimizer.step()
        scheduler.step()


@pytest.mark.parametrize("make", SCHEDULERS)
@pytest.mark.parametrize("stages", [4, 6, 12])
def test_rebuilt_layers_learn_as_if_in_a_group_with_a_higher_rate_under_any_scheduler(
    make: Callable[[torch.optim.Optimizer], Any], stages: int
) -> None:
    ours, plain = parameters(stages), parameters(stages)
    optimizer = torch.optim.AdamW([p for listed in ours.values() for p in listed], lr=0.1)
    boosts = Boosts([optimizer], ours, NeighbourOptions(lr_factor=1.5), lambda: 10)
    boosts.since = {1: 4, stages - 1: 9}
    whole = optimizer.param_groups
    scheduler = make(optimizer)
    train(ours, optimizer, scheduler, 6)
    rates = {}
    for layer, listed in plain.items():  # each stage with an optimizer of its own
        alone = torch.optim.AdamW(listed, lr=0.1)
        clock = make(alone)
        for step in range(6):
            for parameter in listed:
                parameter.grad = torch.sin(parameter.detach() * (layer + 2) + step)
            (group,) = alone.param_groups
            lr = group["lr"]
            group["lr"] = lr * 1.5 if layer in boosts.since else lr
            alone.step()
            group["lr"] = lr
            clock.step()
        rates[layer] = alone.param_groups[0]["lr"]
    assert all(torch.equal(a, b) for layer in ours for a, b in zip(ours[layer], plain[layer], strict=True))
    assert optimizer.param_groups is whole
    assert {whole[0]["lr"]} == set(rates.values()), "the script's rate is what it would have been"


def test_without_a_rebuilt_layer_the_groups_are_not_touched() -> None:
    model = parameters(2)
    optimizer = torch.optim.SGD([p for listed in model.values() for p in listed], lr=0.1)
    boosts = Boosts([optimizer], model, NeighbourOptions(lr_decay_steps=3), lambda: 7)
    seen: list[int] = []
    optimizer.register_step_pre_hook(lambda o, a, k: seen.append(len(o.param_groups)))
    optimizer.step()
    boosts.since = {0: 4}  # expired, after 7 - 4 steps
    optimizer.step()
    boosts.since = {0: 5}
    optimizer.step()
    assert seen == [1, 1, 2]


def lossy(clipped: bool = True) -> Lossy:
    return Lossy("neighbours", Boosts([], {}, NeighbourOptions(), lambda: 0), clipped=clipped)


def test_the_norm_of_a_layer_is_that_of_its_mean_gradient_after_or_before_clipping() -> None:
    for clipped, scale in ((True, 0.05), (False, 0.25)):
        kept = lossy(clipped)
        kept.measured({(0, "a"): 3.0, (0, "b"): 4.0, (2, "a"): 1.0})
        kept.applied(0.25, 0.05)
        assert kept.norms == pytest.approx({0: 5 * scale, 2: scale})


def test_a_step_whose_gradients_are_not_finite_leaves_the_norms_of_the_one_before() -> None:
    kept = lossy()
    kept.measured({(0, "a"): 3.0})
    kept.applied(1.0, 1.0)
    kept.measured({(0, "a"): math.inf})
    kept.applied(1.0, 1.0)
    assert kept.norms == {0: 3.0}


def test_a_layer_that_a_step_skips_keeps_its_norm() -> None:
    kept = lossy()
    for norms in ({(0, "a"): 3.0, (1, "a"): 2.0}, {(1, "a"): 5.0}):
        kept.measured(norms)
        kept.applied(1.0, 1.0)
    assert kept.norms == {0: 3.0, 1: 5.0}


def test_only_an_inexact_run_adds_metadata_and_loading_restores_it() -> None:
    kept, other = lossy(), lossy()
    assert kept.metadata() == {}
    kept.since, kept.boosts.since = 6, {3: 5}
    other.load(kept.metadata())
    assert (other.since, other.boosts.since) == (6, {3: 5})
    other.load({})
    assert (other.since, other.boosts.since) == (0, {})


def test_a_group_follows_one_with_its_parameters_or_else_the_most_similar() -> None:
    theirs = [[{"weight_decay": 0.1, "lr": 0.02, "names": ["x"]}, {"weight_decay": 0.0, "lr": 0.04, "names": ["y"]}]]
    plain = {"weight_decay": 0.0, "lr": 0.4, "names": ["b"]}
    assert match_group(plain, 0, theirs) == (0, 1)
    assert match_group(plain, 1, theirs, ties=[("b", "x")]) == (0, 0)
    assert match_group(plain, 0, [*theirs, [plain]]) == (1, 0)
    unlike = {"weight_decay": 0.7, "names": []}
    assert [match_group(unlike, index, theirs)[1] for index in range(3)] == [0, 1, 1], "no match: the same place"


def test_progress_comes_from_the_live_rank_and_local_state_is_preserved() -> None:
    own = {
        "user": {"mine": 1}, "rng": "mine", "report": None, "scaler": {"scale": 9.0}, "data": 0,
        "origin": {"generation": 1, "hosted": [2]},
    }  # fmt: skip
    present = {"report": {"step": 5}, "scaler": {"scale": 2.0}, "data": 5, "born": 3}
    assert merge_progress(own, {"groups": []}, [present]) == {
        "user": {"mine": 1}, "rng": "mine", "report": {"step": 5}, "scaler": {"scale": 2.0}, "data": 5,
        "origin": {"generation": 3, "hosted": [2]},
    }  # fmt: skip


class Counting(torch.optim.Optimizer):
    """Keeps counters of several kinds in its groups, and a buffer for all parameters of each."""

    def __init__(self, parameters: Any, **settings: Any) -> None:
        super().__init__(parameters, {"k": 0, **settings})

    def step(self) -> None:
        for group in self.param_groups:
            group["k"] += 1
            group.setdefault("step", torch.zeros(())).add_(1)
            group.setdefault("flat", torch.zeros(5 * len(group["params"])))
            group["lr"] *= group.get("decay", 1)


@pytest.mark.parametrize("rebuilt", [{0: 0}, {0: 0, 1: 0}])
def test_what_an_optimizer_keeps_in_a_boosted_group_advances_once_in_each_step(rebuilt: dict[int, int]) -> None:
    model = parameters(2)
    optimizer = Counting([*model[0], *model[1]], lr=1.0, decay=0.5)
    Boosts([optimizer], model, NeighbourOptions(), lambda: 1).since = rebuilt
    for _ in range(3):
        optimizer.step()
    (group,) = optimizer.param_groups
    assert (group["k"], group["step"], group["lr"], len(group["params"])) == (3, 3, pytest.approx(0.125), 4)


def warm_up_then_decay(optimizer: torch.optim.Optimizer) -> Any:
    warm_up = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: step / 5)
    return torch.optim.lr_scheduler.SequentialLR(optimizer, [warm_up, SCHEDULERS[0](optimizer)], [5])


@pytest.mark.parametrize("make", [*SCHEDULERS[:3], warm_up_then_decay, None])
def test_a_rebuilt_stage_has_the_settings_and_counters_of_one_that_was_never_lost(make: Any) -> None:
    def stage(layer: int, **settings: Any) -> tuple[ModelState, dict[str, Any]]:
        state = ModelState({layer: nn.Linear(2, 2)}, lambda listed: Counting(listed, **settings), make, {})
        return state, initial_settings(state.groups(), state.scheduler)

    def run(*states: ModelState) -> None:
        for state in states * 3:
            state.apply_gradients({})
            state.optimizer.param_groups[0]["weight_decay"] *= 0.5

    own = {"lr": 0.1, "weight_decay": 0.01, "eps": 1e-6, "betas": (0.8, 0.9)}
    (unbroken, _), (rebuilt, initial) = (stage(0, **own) for _ in range(2))
    live, created = stage(1, lr=0.4, weight_decay=0.1, eps=1e-8, betas=(0.9, 0.99))
    run(unbroken, live)
    origin = {"origin": {"generation": 1}}
    merged = merge_progress(rebuilt.metadata() | origin, initial, [progress_of(live.metadata() | origin, created)])
    assert "flat" not in merged["groups"][0]
    rebuilt.load({(entry.name, entry.state): entry.tensor for entry in rebuilt.entries()}, merged)
    for _ in range(2):
        for key in (*own, "k", "step"):
            assert rebuilt.groups()[0][key] == pytest.approx(unbroken.groups()[0][key]), key
        run(unbroken, rebuilt)
