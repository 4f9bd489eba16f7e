"""A skipped step leaves an optimizer as a plain loop does that has not called its step()."""

import math

import pytest
import torch

from holdfast.runtime.protect.guard.skipping import Skipper
from holdfast.runtime.protect.state.script_state import ScriptState

BATCHES = torch.randn(4, 2, 3, generator=torch.Generator().manual_seed(0))


class CountsInGroups(torch.optim.Optimizer):
    """Like FusedAdam of Transformer Engine and Apex, it counts and creates its state before it looks for gradients."""

    one = 1

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})

    def count(self, group):
        group.setdefault("step", self.one * 0)
        group["step"] += self.one
        return group["step"]

    def step(self, closure=None):
        loss = closure() if closure else None
        for group in self.param_groups:
            correction = 1 - 0.9 ** self.count(group)
            for parameter in group["params"]:
                average = self.state[parameter].setdefault("exp_avg", torch.zeros_like(parameter))
                if parameter.grad is not None:
                    parameter.data -= group["lr"] * average.lerp_(parameter.grad, 0.1) / correction
        return loss


class Capturable(CountsInGroups):
    one = torch.tensor([1])


class CountsInState(CountsInGroups):
    def count(self, group):
        state = self.state[group["params"][0]]
        state["step"] = state.get("step", 0) + 1
        return state["step"]


class WarmsUp(torch.optim.AdamW):
    """It counts in an attribute, around the step() of its base class. Both calls run the hooks."""

    calls = 0

    def __init__(self, parameters):
        torch.optim.AdamW([torch.zeros(1)])  # torch adds the hooks to a class when it has its first instance.
        super().__init__(parameters)

    def step(self, closure=None):
        loss = super().step(closure)
        self.calls += 1
        self.param_groups[0]["lr"] = 0.01 * self.calls
        return loss


class NeedsGradients(torch.optim.Optimizer):
    """Like AdamS, it divides by the size of all gradients."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})

    def step(self, closure=None):
        loss = closure() if closure else None
        trained = [one for one in self.param_groups[0]["params"] if one.grad is not None]
        rate = 1 / sum(one.numel() for one in trained)
        for parameter in trained:
            average = self.state[parameter].setdefault("exp_avg", torch.zeros_like(parameter))
            parameter.data = parameter.data - rate * average.lerp_(parameter.grad, 0.1)
        return loss


class LooksAhead(torch.optim.Optimizer):
    """A wrapper that counts and moves the weights, with or without gradients."""

    def __init__(self, parameters):
        self.optimizer = torch.optim.AdamW(parameters)
        super().__init__(self.optimizer.param_groups, {})
        self.param_groups = self.optimizer.param_groups
        self.slow = [one.detach().clone() for one in self.param_groups[0]["params"]]

    def step(self, closure=None):
        loss = self.optimizer.step(closure)
        group = self.param_groups[0]
        group["calls"] = group.get("calls", 0) + 1
        torch._foreach_lerp_(self.slow, [one.data for one in group["params"]], 0.5)
        for parameter, slow in zip(group["params"], self.slow, strict=True):
            parameter.data.view(-1).copy_(slow.view(-1))
        return loss


def scale_rate(factor):
    def hook(optimizer, *_):
        optimizer.param_groups[0]["lr"] *= factor

    return hook


def train(kind, bad_step, how, *, uses_closure):
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 2)
    optimizer = kind(model.parameters())
    state = ScriptState({"model": model, "optimizer": optimizer}, rank=0, world_size=1, device=torch.device("cpu"))
    skipper = Skipper(state, by_gradients=how == "gradients")
    skipper.skip([bad_step] if how == "number" else [])
    if kind is not WarmsUp:
        optimizer.register_step_pre_hook(scale_rate(2))
        optimizer.register_step_post_hook(scale_rate(0.5))
    skipper.committed(updated=True)
    states = []
    for step, batch in enumerate(BATCHES, 1):

        def backward(batch=batch, factor=math.nan if step == bad_step else 1):
            optimizer.zero_grad()
            loss = model(batch).square().sum() * factor
            loss.backward()
            return loss

        skipper.omit(how == "omission" and step == bad_step)
        if how != "plain" or step != bad_step:
            if not uses_closure:
                backward()
            optimizer.step(backward if uses_closure else None)
        skipper.committed(updated=True)
        state.step = step
        states.append(repr((optimizer.state_dict(), [weight.tolist() for weight in model.parameters()])))
    return states


@pytest.mark.parametrize(
    "kind", [CountsInGroups, Capturable, CountsInState, WarmsUp, NeedsGradients, LooksAhead, torch.optim.AdamW]
)
@pytest.mark.parametrize("how", ["number", "omission", "gradients"])
def test_a_skipped_step_leaves_no_trace_in_the_optimizer(kind, how):
    for bad_step in (1, 3):
        for uses_closure in (False, True):
            expected = train(kind, bad_step, "plain", uses_closure=uses_closure)
            assert train(kind, bad_step, how, uses_closure=uses_closure) == expected


@pytest.mark.parametrize("found_in", ["optimizer", "protected objects"])
def test_a_scheduler_that_the_skipped_call_has_stepped_keeps_its_milestone(found_in):
    class StepsItsScheduler(torch.optim.SGD):
        def step(self, closure=None):
            scheduler.step()

    model = torch.nn.Linear(3, 2)
    optimizer = StepsItsScheduler(model.parameters(), lr=1.0)
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [2], 0.5)
    objects = {"model": model, "optimizer": optimizer}
    (vars(optimizer) if found_in == "optimizer" else objects)["scheduler"] = scheduler
    state = ScriptState(objects, rank=0, world_size=1, device=torch.device("cpu"))
    skipper = Skipper(state, by_gradients=False)
    skipper.skip([2])
    seen = []
    for step in (1, 2, 3):
        optimizer.step()
        state.step = step
        seen.append((scheduler.last_epoch, optimizer.param_groups[0]["lr"]))
    assert seen == [(1, 1.0), (1, 1.0), (2, 0.5)]
