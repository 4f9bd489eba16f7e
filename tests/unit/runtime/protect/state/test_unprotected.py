"""State that a script forgets to pass to protect() is reported by name, and nothing else is."""

from __future__ import annotations

import copy
import weakref
from typing import Any

import pytest
import torch
from torch.optim.lr_scheduler import ConstantLR, SequentialLR, StepLR
from torch.utils.data import DataLoader

from holdfast.runtime.protect.data.loader import Batches
from holdfast.runtime.protect.state.unprotected import overlooked


class Holder:
    """A user's object that holds the state of other objects."""

    def __init__(self, *parts: Any) -> None:
        self.parts = list(parts)


def test_an_optimizer_a_scheduler_and_a_scaler_that_were_forgotten_are_named() -> None:
    before = next(overlooked([], {}, None, None))  # Left over from other tests.
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.AdamW(model.parameters())
    first, second = ConstantLR(optimizer), StepLR(optimizer, 3)
    scheduler = SequentialLR(optimizer, [first, second], [5])
    scaler = torch.amp.GradScaler("cpu")
    unused = torch.amp.GradScaler("cpu", enabled=False)

    def found(*given: Any) -> list[str]:
        names = next(overlooked(given, {}, None, None))
        for name in before:
            names.remove(name)
        return names

    assert found(model, optimizer, scheduler, scaler) == []
    assert found(model, optimizer, Holder(scheduler, first, second, scaler)) == []
    assert found(model, scheduler, scaler) == ["AdamW"]
    assert found(model, optimizer, scaler) == ["ConstantLR", "SequentialLR", "StepLR"]
    assert found(model, optimizer, scheduler) == ["GradScaler"]
    assert not unused.is_enabled()


@pytest.mark.parametrize(
    ("idiom", "said"),
    [
        ("plain", []),
        ("slices", []),
        ("prefetches", ["the variable ahead (use run.memory)"]),
        ("recurrent", ["the variable hidden (use run.memory)"]),
        ("recurrent, remembered", []),
        ("second loader", ["the position of a DataLoader (use run.batches)"]),
        ("second loader, given", []),
        ("enumerates", ["the count of enumerate() (use run.batch)"]),
    ],
)
def test_state_carried_between_steps_is_reported(idiom: str, said: list[str]) -> None:
    model, data, memory = torch.nn.GRUCell(2, 2), torch.ones(8, 2), dict[str, Any]()
    batches, loader = Batches(DataLoader(data)), DataLoader(data.clone())
    loop, second = (next(batches) for _ in range(4)), iter(loader)
    looks = overlooked([model, *[loader.sampler] * ("given" in idiom)], memory, loop, batches)
    lazy = type("Lazy", (dict,), {"values": None, "__len__": None, "__iter__": None})()  # noqa: F841 - never called
    ahead, hidden, found, made = {"x": torch.ones(1, 2)}, torch.zeros(1, 2), [], []
    for step, x in enumerate(loop) if idiom == "enumerates" else zip(range(4), loop, strict=True):
        x = {"slices": data[step : step + 1], "prefetches": ahead["x"]}.get(idiom, x)
        hidden = model(next(second) if "loader" in idiom else x, hx=hidden if "recurrent" in idiom else None).detach()
        ahead = {"x": torch.ones(1, 2)}
        memory["h"] = hidden if "remembered" in idiom else None
        made.append(weakref.ref(hidden))
        copy.deepcopy(model)
        found += next(looks, [])
    assert [name for name in found if name.startswith("the ")] == said
    assert not model._forward_pre_hooks
    assert [one() is None for one in made] == [True, True, True, False], "looking keeps no tensor alive"
