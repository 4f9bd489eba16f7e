"""A program with a once-only flag ends with the same weights after two restarts as without Holdfast."""

import copy
import sys
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from holdfast.ckpt.memory import metadata as blob
from holdfast.runtime.heuristics.attributes.flags.effects import Surroundings
from holdfast.runtime.heuristics.attributes.flags.watch import SURVEYS_MAX
from holdfast.runtime.protect.frameworks.framework_state import ATTRIBUTES, with_held
from holdfast.runtime.protect.frameworks.views import Training
from holdfast.runtime.protect.state.script_state import ScriptState

SCALE = 1.0
LEFT = "flags that are not restored, so that the code they guard can run again: callback.done"
MIXED = "flags that are restored, although the code they guard also changed unprotected state: callback.done"


class Job:
    """One process of a program. `hidden` stands for state that no survey reaches."""

    def __init__(self, callback, *, late=False):
        globals()["SCALE"] = 1.0
        torch.manual_seed(0)
        self.callback = callback
        self.late = late
        self.step = 0
        self.hidden = 1.0
        self.model = nn.Sequential(nn.Linear(4, 4), nn.Dropout(0.4), nn.BatchNorm1d(4))
        self.model.config = SimpleNamespace(shift=0)
        callback.handle = self.model.register_forward_hook(lambda module, inputs, output: output.tanh())
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.5)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)
        self.loader = SimpleNamespace(dataset=SimpleNamespace(rows=4), collate_fn=SimpleNamespace(noise=1.0))

    def protect(self, undo):
        kept = {"model": self.model, "optimizer": self.optimizer, "scheduler": self.scheduler}
        training = Training(step=lambda: self.step, has_updated=lambda: self.late, loader=self.loader, undo=undo)
        objects = with_held(kept, {}, lambda: {"callback": self.callback}, training=training)
        self.state = ScriptState(objects, rank=0, world_size=1, device=torch.device("cpu"))
        return objects[ATTRIBUTES]

    def train(self, until):
        while self.step < until:
            batch = torch.randn(self.loader.dataset.rows, 4) * self.loader.collate_fn.noise
            if not self.late:
                self.callback.on_step(self)
            weight = SCALE * self.hidden * self.callback.weight(self) * self.scheduler.base_lrs[0]
            (weight * (self.model(batch) - batch - self.model.config.shift).square().mean()).backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.scheduler.step()
            if self.late:
                self.callback.on_step(self)
            self.step += 1
        return [parameter.tolist() for parameter in self.model.parameters()]

    def snapshot(self):
        tensors = {(entry.name, entry.state): entry.tensor.clone() for entry in self.state.entries()}
        encoded, others = blob.encode(self.state.metadata(), is_tensor=torch.is_tensor)
        return self.step, tensors, blob.decode(encoded, [tensor.clone() for _, tensor in others])

    def load(self, snapshot):
        self.step = snapshot[0]
        self.state.load(*snapshot)


def restarted(make, **options):
    """Returns whether the weights are right, and the last recovery's note and losses."""
    snapshot = None
    for until in (4, 6, 9):
        with ExitStack() as undo:
            job = Job(make(), **options)
            attributes = job.protect(undo)
            if snapshot:
                job.load(snapshot)
            weights = job.train(until)
            snapshot = job.snapshot()
    return weights == Job(make(), **options).train(9), attributes.note, list(attributes.missing)


class Callback:
    def __init__(self, *effects):
        self.effects = effects
        self.done = False
        self.calls = 0
        self.strength = 1.0

    def act(self, job):
        for effect in self.effects:
            effect(job)

    def on_step(self, job):
        pass

    def weight(self, job):
        return self.strength + self.calls / 10


class Once(Callback):
    def on_step(self, job):
        self.calls += 1
        if job.step >= 2 and not self.done:
            self.act(job)
            self.done = True


class SetFirst(Callback):
    def on_step(self, job):
        if not self.done and job.step >= 2:
            self.done = True
            self.act(job)
        self.calls += 1


class InLoop(Callback):
    def on_step(self, job):
        for _ in range(2):
            self.calls += 1
            if job.step >= 2 and not self.done:
                self.done = True
                self.act(job)


class EarlyReturn(Callback):
    def __init__(self, *effects):
        super().__init__(*effects)
        del self.done

    def on_step(self, job):
        if getattr(self, "done", False) or job.step < 2:
            return
        self.done = True
        self.act(job)


class InHelpers(Callback):
    done = False

    def is_due(self, job):
        return job.step >= 2 and not self.done

    def finish(self):
        self.done = True

    def on_step(self, job):
        if self.is_due(job):
            self.finish()
            self.act(job)


def halve(namespace, key):
    namespace[key] /= 2


def remove_hook(job):
    job.callback.handle.remove()
    job.callback.handle = None


def add_hook(job):
    job.callback.added = job.model.register_forward_hook(lambda module, inputs, output: output * 2)


SETTINGS = {
    "removed hook": remove_hook,
    "config": lambda job: setattr(job.model.config, "shift", 1),
    "global": lambda job: halve(globals(), "SCALE"),
    "dataset": lambda job: setattr(job.loader.dataset, "rows", 6),
    "collator": lambda job: halve(vars(job.loader.collate_fn), "noise"),
}
PROTECTED = {
    "rate": lambda job: halve(job.optimizer.param_groups[0], "lr"),
    "base rate": lambda job: halve(job.scheduler.base_lrs, 0),
    "data": lambda job: job.model[0].weight.data.mul_(0.5),
    "reset": lambda job: nn.init.zeros_(job.model[0].bias),
    "momentum": lambda job: job.optimizer.state.clear(),
    "dropout": lambda job: halve(vars(job.model[1]), "p"),
    "attribute": lambda job: halve(vars(job.callback), "strength"),
    "random numbers": lambda job: torch.rand(1),
}
EFFECTS = {**SETTINGS, **PROTECTED, "added hook": add_hook, "hidden": lambda job: halve(vars(job), "hidden")}


@pytest.mark.parametrize("kind", [Once, SetFirst, InLoop, EarlyReturn, InHelpers])
@pytest.mark.parametrize("effect", EFFECTS)
def test_a_flag_is_restored_only_if_its_block_has_changed_protected_state(kind, effect):
    assert restarted(lambda: kind(EFFECTS[effect])) == (True, "" if effect in PROTECTED else LEFT, [])


@pytest.mark.parametrize("effect", SETTINGS)
def test_a_setting_is_back_before_a_block_at_the_end_of_the_step_runs_again(effect):
    assert restarted(lambda: Once(SETTINGS[effect]), late=True) == (True, LEFT, [])


@pytest.mark.parametrize("effect", SETTINGS)
def test_a_flag_with_mixed_effects_is_restored_with_its_settings_and_named(effect):
    assert restarted(lambda: Once(SETTINGS[effect], PROTECTED["rate"])) == (True, MIXED, [])


def test_a_block_that_must_run_again_and_changes_protected_state_is_reported_as_lost():
    _, _, missing = restarted(lambda: Once(add_hook, PROTECTED["rate"]))
    assert missing == ["the flag callback.done, whose code must run again but also changes restored state"]


def test_a_hook_that_comes_back_only_after_the_first_step_is_reported_as_lost():
    _, _, missing = restarted(lambda: Once(add_hook), late=True)
    assert missing == ["the flag callback.done, whose code must run again but changes the model only after a step"]


class Switch(Callback):
    def weight(self, job):
        weight = 2 if self.done else 1
        if job.step == 2:
            self.done = True
        return weight


class Latch(Callback):
    def on_step(self, job):
        if job.step == 2 and not self.done:
            self.done = True

    def weight(self, job):
        return 2 if self.done else 1


class Toggle(Latch):
    def on_step(self, job):
        if job.step % 3 == 2:
            self.done = not self.done


class WarmUp(Callback):
    def weight(self, job):
        weight = 1
        if not self.done:
            weight = 0.1
            if job.step == 2:
                self.done = True
        return weight


class Initialized(Callback):
    def on_step(self, job):
        if not self.done:
            self.strength = job.model[0].weight.std().item()
            self.done = True


@pytest.mark.parametrize("kind", [Switch, Latch, Toggle, WarmUp, Initialized])
def test_a_boolean_that_is_itself_the_state_is_restored(kind):
    assert restarted(kind) == (True, "", [])


def test_a_switch_is_restored_although_another_flag_has_added_a_hook_in_the_same_step():
    class Both(Once):
        doubles = False

        def weight(self, job):
            if job.step == 2:
                self.doubles = True
            return 1 + self.doubles

    assert restarted(lambda: Both(add_hook)) == (True, LEFT, [])


@pytest.mark.parametrize("step", [2, 3])
@pytest.mark.parametrize("effect", ["added hook", "global", "rate"])
def test_a_process_that_goes_back_a_step_has_each_effect_once(effect, step):
    with ExitStack() as undo:
        job = Job(Once(EFFECTS[effect]))
        job.protect(undo)
        job.train(step)
        snapshot = job.snapshot()
        job.train(step + 1)
        job.load(snapshot)
        assert job.train(6) == Job(Once(EFFECTS[effect])).train(6)


@pytest.mark.parametrize(
    ("kind", "count"),
    [(Callback, 0), (Switch, 0), (Once, 2), (SetFirst, 2), (EarlyReturn, 2), (WarmUp, 2 * SURVEYS_MAX + 2)],
)
def test_only_entering_the_block_of_an_unset_flag_costs_a_survey(kind, count, monkeypatch):
    surveys = []
    survey = Surroundings.survey
    monkeypatch.setattr(Surroundings, "survey", lambda self: surveys.append(1) or survey(self))
    with ExitStack() as undo:
        job = Job(kind())
        job.protect(undo)
        for step in range(6):
            for _ in range(20):
                job.callback.on_step(job)
                job.callback.weight(job)
            job.train(step + 1)
    assert len(surveys) == count


def test_watching_leaves_the_class_its_copies_and_the_trace_function_as_they_were():
    tracer = sys.gettrace()
    with ExitStack() as undo:
        job = Job(InHelpers())
        job.protect(undo)
        duplicate = copy.copy(job.callback)
        job.train(4)
        assert (job.callback.done, duplicate.done, InHelpers.done, sys.gettrace()) == (True, False, False, tracer)
    assert vars(InHelpers)["done"] is False


@pytest.mark.parametrize("base", [object, nn.Module])
def test_a_watched_flag_compiles_without_a_graph_break(base):
    class Compiled(Callback, base):
        def __init__(self):
            base.__init__(self)
            super().__init__()

        def loss(self, value):
            if not self.done:
                value = value + 1
                self.done = True
            return value * 2

    with ExitStack() as undo:
        job = Job(Compiled())
        job.protect(undo)
        loss = torch.compile(job.callback.loss, backend="eager", fullgraph=True)
        assert [loss(torch.ones(())).item() for _ in range(3)] == [4, 2, 2]
