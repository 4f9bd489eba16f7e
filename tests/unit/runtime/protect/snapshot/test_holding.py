"""A held state is that of its commit, or reports that it has changed, whatever the script does."""

import sys

import pytest
import torch
from torch import nn

from holdfast.ckpt.memory import metadata as blob
from holdfast.runtime.base.device.backend import CpuDevice
from holdfast.runtime.base.snapshot import mutation_check
from holdfast.runtime.base.snapshot.deferred import DEFERRED_BYTES, Deferrer
from holdfast.runtime.base.snapshot.replica_shards import LiveState
from holdfast.runtime.protect.snapshot.deferral import ScriptDeferrer
from holdfast.runtime.protect.state.script_state import ScriptState

from support.protect_jobs import different


@pytest.fixture(autouse=True)
def few_audits(monkeypatch):
    monkeypatch.setattr(mutation_check, "FIRST_STEPS", 2)


class Loop:
    def __init__(self, layers=20, **others):
        self.model = nn.Sequential(nn.Embedding(999, 2), nn.Dropout(0.1), *(nn.Linear(2, 2) for _ in range(layers)))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), foreach=True)
        objects = {"model": self.model, "optimizer": self.optimizer, **others}
        self.state = ScriptState(objects, rank=0, world_size=1, device=torch.device("cpu"))
        self.holder = ScriptDeferrer(self.state, Deferrer(self.state, CpuDevice()))

    def backward(self):
        self.model(torch.arange(3)).sum().backward()

    def train(self, steps=1, after_update=lambda loop: None):
        for _ in range(steps):
            self.state.gradients.next_step()
            self.backward()
            if names := self.holder.release():
                self.state.copy_early(names)
            self.optimizer.step()
            self.optimizer.zero_grad()
            after_update(self)
            self.state.step += 1
            held = self.holder.take(self.state.step, step_s=0, complete=False)
        return held


def content(live):
    tensors = {(entry.name, entry.state): entry.tensor.clone() for entry in live.entries}
    return tensors, blob.decode(live.metadata, [entry.tensor for entry in live.extra])


CHANGES = {
    "none": lambda loop: None,
    "a layer in evaluation mode": lambda loop: loop.model[1].eval(),
    "a dropout rate": lambda loop: setattr(loop.model[1], "p", 0.2),
    "a frozen weight": lambda loop: loop.model[5].bias.requires_grad_(False),
    "new memory": lambda loop: setattr(loop.model[5].bias, "data", torch.ones(2)),
    "a new moment": lambda loop: loop.optimizer.state[loop.model[5].bias].update(exp_avg=torch.ones(2)),
    "a reset moment": lambda loop: loop.optimizer.state[loop.model[5].bias]["exp_avg"].zero_(),
    "a learning rate": lambda loop: loop.optimizer.param_groups[0].update(lr=0.5),
    "waiting gradients": Loop.backward,
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_before_a_commit_is_held_or_refused_and_later_steps_are_held_again(change):
    loop = Loop()
    loop.train(5)
    live = loop.train(1, CHANGES[change]).live()
    if change == "none" or not live.changed():
        assert different(content(live), content(LiveState.of(loop.state, 6))) == []
    live = loop.train(12).live()
    assert not live.changed()
    assert different(content(live), content(LiveState.of(loop.state, 18))) == []


@pytest.mark.parametrize("change", ["new memory", "a new moment", "a reset moment"])
def test_a_change_after_a_commit_is_refused(change):
    loop = Loop()
    live = loop.train(6).live()
    CHANGES[change](loop)
    assert live.changed()


def test_a_row_that_is_moved_for_a_second_pass_is_refused_and_then_copied():
    loop = Loop()
    loop.train(5)
    outcomes = []
    for _ in range(3):
        held = loop.train()
        committed = content(held.live())
        clean = loop.model[0].weight.data.clone()
        loop.backward()
        loop.model[0].weight.data[0] += 1
        loop.backward()
        outcomes.append("refused" if held.live().changed() else different(content(held.live()), committed))
        loop.model[0].weight.data.copy_(clean)
    assert outcomes == ["refused", "refused", []]


@pytest.mark.parametrize("is_module", [True, False])
def test_a_large_average_is_held_without_a_copy_until_it_changes_before_an_update(is_module):
    values = torch.zeros(DEFERRED_BYTES // 4 + 1)
    like = nn.Parameter(torch.zeros_like(values), requires_grad=False)
    loop = Loop(1, average=nn.Parameter(values, requires_grad=False) if is_module else values, like=like)
    live = loop.train(5, lambda _: values.add_(1)).live()
    assert not live.changed()
    values.add_(1)
    assert live.changed()
    loop.train(1, lambda _: values.add_(1))
    values.add_(1)
    assert loop.train() is None


def test_a_ranks_own_table_is_copied():
    held = Loop(1, losses=torch.zeros(1 << 20)).train(3)
    assert all(entry.early for entry in held.extra)


def test_the_sample_shows_nans_that_have_reached_only_the_optimizers_state():
    loop = Loop(1)
    assert not loop.train(6).sample.has_nan()
    assert loop.train(
        1, lambda _: [s["exp_avg"].fill_(torch.nan) for s in loop.optimizer.state.values()]
    ).sample.has_nan()


def test_the_calls_of_a_commit_do_not_grow_with_the_model():
    def calls(layers):
        loop = Loop(layers)
        loop.train(8)
        events = []
        try:
            loop.train(1, lambda _: sys.setprofile(lambda _, event, __: events.append(event)))
        finally:
            sys.setprofile(None)
        return len(events)

    assert calls(200) < 1.1 * calls(30)
