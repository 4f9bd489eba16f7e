"""A module that changes with every update and is in no snapshot is named, and no other module is."""

from __future__ import annotations

import copy
from types import SimpleNamespace

import pytest
import torch

from holdfast.runtime.state.forgotten import ForgottenModules


@pytest.mark.parametrize("kept", ["nothing", "module", "holder", "tensors"])
def test_a_forgotten_average_is_named_once(kept: str) -> None:
    model = torch.nn.Linear(2, 2)
    ema = SimpleNamespace(shadow=copy.deepcopy(model))
    teacher, wrapper = copy.deepcopy(model), torch.nn.Sequential(model)
    given = {"nothing": None, "module": ema.shadow, "holder": ema, "tensors": {"ema": ema.shadow.state_dict()}}[kept]
    search, found = ForgottenModules(), []
    for step in range(5):
        wrapper[0].weight.data += 1
        ema.shadow.weight.data.lerp_(model.weight.data, 0.1)
        teacher.weight.data += step == 1
        found += search.look([model, given])
    assert found == ["the module ema.shadow (Linear)"] * (kept == "nothing")
