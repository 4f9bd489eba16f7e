"""A warm standby repeats a rank's first call of a compiled model, which leaves nothing behind but compiled code."""

import copy
from pathlib import Path

import torch
from torch import nn

from holdfast.runtime.protect.restart import precompile

from support.protect_jobs import different


class Forgetful(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Dropout())
        self.calls, self.total, self.seen = 0, torch.zeros(()), []

    def forward(self, batch: dict[str, torch.Tensor], scale: float) -> torch.Tensor:
        self.calls, self.cache = self.calls + 1, batch["x"]
        self.total += 1
        self.seen.append(1)
        CALLS.append((batch["x"].tolist(), batch["x"].stride(), scale, self.training, torch.is_autocast_enabled("cpu")))
        return self.layers(batch["x"]) * scale


CALLS: list[object] = []


def test_the_repeated_call_has_the_same_arguments_and_changes_nothing(tmp_path: Path) -> None:
    first, standby, path = Forgetful(), Forgetful().eval(), tmp_path / "call"
    precompile.record_first_call(first, path)
    with torch.no_grad():
        first({"x": torch.ones(2, 3)}, scale=1.0)
    with torch.autocast("cpu"):
        first({"x": torch.randn(2, 4)[:, 1:]}, scale=0.5)
    assert not first._forward_pre_hooks
    before = copy.deepcopy([standby.state_dict(), torch.get_rng_state()])
    precompile.repeat_call(standby, path)
    assert len(CALLS) == 3
    assert CALLS[2] == CALLS[1]
    assert different(before, [standby.state_dict(), torch.get_rng_state()]) == []
    assert (standby.calls, standby.total.item(), standby.seen, standby.training) == (0, 0, [], False)
    assert not hasattr(standby, "cache")
    assert all(parameter.grad is None for parameter in standby.parameters())


def test_only_models_whose_hooks_run_outside_the_compiled_code_are_chosen() -> None:
    wrapped, in_place = torch.compile(nn.Linear(1, 1), backend="eager"), nn.Linear(1, 1)
    in_place.compile(backend="eager")
    assert precompile.compiled_modules([wrapped, in_place, nn.Linear(1, 1), "text"]) == [wrapped]
