"""State with a standard interface survives a restart: optimizer extras, generators, and a trainer's attributes."""

import argparse
import copy
import random
from collections import deque
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.testing._internal.distributed.fake_pg import FakeStore

from holdfast.ckpt.memory import metadata as blob
from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.runtime import registry
from holdfast.runtime.heuristics.attributes import auxiliary_state
from holdfast.runtime.protect.frameworks import framework_state as held
from holdfast.runtime.protect.frameworks.declared_objects import CallbackStates
from holdfast.runtime.protect.state.script_state import ScriptState
from holdfast.runtime.protect.state.values import Packer, Unpacker


def protect(objects):
    return ScriptState(objects, rank=0, world_size=1, device=torch.device("cpu"))


def stored(value):
    encoded, tensors = blob.encode(value, is_tensor=torch.is_tensor)
    return blob.decode(encoded, [tensor.clone() for _, tensor in tensors])


def restart(old, new):
    new.load(1, {(one.name, one.state): one.tensor.clone() for one in old.entries()}, stored(old.metadata()))


class Counted(torch.optim.Adam):
    """Keeps a step count in an attribute, which its state_dict() returns."""

    count = 0

    def step(self):
        self.count += 1
        self.param_groups[0]["lr"] = 0.1 / self.count
        super().step()

    def state_dict(self):
        return {**super().state_dict(), "count": self.count}

    def load_state_dict(self, state):
        self.count = state.pop("count")
        super().load_state_dict(state)


class GlobalKey(torch.optim.Optimizer):
    """Stores a value under a key that is not a parameter, and float32 momentum for bfloat16 weights."""

    def __init__(self, parameters):
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self):
        self.state["k"] = self.state.get("k", torch.zeros(())) + 1
        for parameter in self.param_groups[0]["params"]:
            momentum = self.state[parameter].setdefault("momentum", torch.zeros_like(parameter, dtype=torch.float32))
            parameter -= (momentum.mul_(0.9).add_(parameter.grad) / self.state["k"]).to(parameter.dtype) / 10


class Slow(torch.optim.Optimizer):
    """Wraps another optimizer without calling Optimizer.__init__(), and has slow weights of its own."""

    def __init__(self, parameters):
        self.base = torch.optim.SGD(parameters, 0.1, 0.9)
        self.param_groups = self.base.param_groups
        self.slow = [parameter.detach().clone() for parameter in self.param_groups[0]["params"]]

    def zero_grad(self):
        self.base.zero_grad()

    @torch.no_grad()
    def step(self):
        self.param_groups[0]["lr"] *= 0.9
        self.base.step()
        for slow, fast in zip(self.slow, self.param_groups[0]["params"], strict=True):
            fast.copy_(slow.lerp_(fast, 0.5))

    def state_dict(self):
        return {"base": self.base.state_dict(), "slow": self.slow}

    def load_state_dict(self, state):
        self.base.load_state_dict(state["base"])
        self.slow = state["slow"]


@pytest.mark.parametrize("kind", [Counted, GlobalKey, Slow])
def test_an_optimizer_resumes_with_everything_in_its_state_dict(kind):
    def script(seed):
        torch.manual_seed(seed)
        model = nn.Linear(3, 2).to(torch.bfloat16 if kind is GlobalKey else torch.float32)
        optimizer = kind(model.parameters())
        return model, optimizer, protect({"model": model, "optimizer": optimizer})

    def train(model, optimizer):
        for _ in range(3):
            model(torch.ones(3, dtype=model.weight.dtype)).square().sum().backward()
            optimizer.step()
            optimizer.zero_grad()

    *old, old_state = script(0)
    *new, new_state = script(1)
    train(*old)
    restart(old_state, new_state)
    train(*old)
    train(*new)
    tensors = [{(one.name, one.state): one.tensor for one in state.entries()} for state in (new_state, old_state)]
    torch.testing.assert_close(*tensors, rtol=0, atol=0)
    copied = blob.encode(old_state.metadata()["user"], is_tensor=torch.is_tensor)[1]
    assert len(copied) == {Counted: 0, GlobalKey: 1, Slow: 2}[kind], "per-parameter state is not stored twice"


def test_a_snapshot_of_an_earlier_release_without_that_state_still_loads():
    model = nn.Linear(3, 2)
    state = protect({"model": model, "optimizer": Counted(model.parameters())})
    state.load(7, {(one.name, one.state): one.tensor for one in state.entries()}, state.metadata() | {"user": {}})
    assert state.step == 7


GENERATORS = {
    "torch": (lambda seed: torch.Generator().manual_seed(seed), lambda one: torch.rand(3, generator=one).tolist()),
    "python": (random.Random, lambda one: one.gauss()),
    "PCG64": (np.random.default_rng, lambda one: one.integers(9, size=3, dtype=np.int32).tolist()),
    "Philox": (lambda seed: np.random.Generator(np.random.Philox(seed)), lambda one: one.random()),
    "RandomState": (np.random.RandomState, lambda one: one.normal()),
}


@pytest.mark.parametrize("name", GENERATORS)
def test_a_generator_passed_to_protect_continues_its_sequence(name):
    make, draw = GENERATORS[name]
    old, new = make(0), make(1)
    draw(old)
    restart(protect({"noise": old}), protect({"noise": new}))
    assert [draw(new) for _ in range(3)] == [draw(old) for _ in range(3)]


def test_a_loose_parameter_and_a_tensor_can_be_passed():
    def script(value):
        scale, centre = nn.Parameter(torch.tensor(value)), torch.full((2,), value)
        return scale, centre, protect({"scale": scale, "centre": centre, "optimizer": torch.optim.Adam([scale])})

    scale, centre, new = script(0.0)
    restart(script(2.0)[2], new)
    assert (scale.item(), centre.tolist()) == (2.0, [2.0, 2.0])


def test_objects_are_restored_in_place_and_missing_ones_are_reported():
    def value(n):
        mean = argparse.Namespace(sum=np.full(2, n / 2), seen={n}, call=print)
        return {"mean": mean, ("a", 1): deque([n], maxlen=2), "dtype": torch.float16}

    packed, there = stored(Packer().pack(value(3))), value(0)
    mean, unpacker = there["mean"], Unpacker()
    restored = unpacker.unpack(packed, there)
    assert restored["mean"] is mean
    assert (mean.sum.tolist(), mean.seen, mean.call) == ([1.5, 1.5], {3}, print)
    assert (restored["a", 1], restored["a", 1].maxlen, restored["dtype"]) == (deque([3]), 2, torch.float16)
    assert unpacker.missing == []
    unpacker.unpack(packed, {}, "checkpoint")
    assert unpacker.missing == ["checkpoint['mean']", "checkpoint['dtype']"]


class Owner:
    """A trainer with a probe that has its own optimizer, a loss that wraps the model, and a teacher."""

    def __init__(self, seed):
        torch.manual_seed(0)
        self.model, self.teacher = nn.Linear(3, 3), nn.Linear(64, 64)
        torch.manual_seed(seed)
        self.loss = nn.Sequential(self.model, nn.Linear(3, 1))
        self.optimizer = torch.optim.Adam(self.loss.parameters())
        self.probes = [nn.Linear(3, 1)]
        self.probe_optimizer = torch.optim.Adam(self.probes[0].parameters())
        kept = {"model": self.model, "optimizer": self.optimizer}
        self.state = protect(held.with_held(kept, {}, lambda: {"trainer": self}))

    def train(self):
        for module, optimizer in ((self.loss, self.optimizer), (self.probes[0], self.probe_optimizer)):
            module(torch.ones(3)).square().backward()
            optimizer.step()
            optimizer.zero_grad()
        return copy.deepcopy([module.state_dict() for module in (self.loss, self.probes[0], self.teacher)])


def test_a_trainers_attributes_are_restored_and_a_large_module_is_stored_only_once_it_changes(monkeypatch):
    monkeypatch.setattr(auxiliary_state, "SMALL_BYTES", 1000)
    old, new = Owner(0), Owner(1)
    old.train()
    assert "trainer teacher" not in old.state.metadata()["user"]["held"]
    old.teacher.weight.data.mul_(0.5)
    restart(old.state, new.state)
    torch.testing.assert_close(new.train(), old.train(), rtol=0, atol=0)
    assert new.state.objects.unrestored() == []


def test_an_object_that_a_callback_has_not_recreated_is_reported():
    def script(callback):
        return protect(held.with_held({}, {}, lambda: {"Average": callback}))

    new = script(SimpleNamespace())
    restart(script(SimpleNamespace(copy=nn.Linear(1, 1))), new)
    assert new.objects.unrestored() == ["Average copy"]


def registering(monkeypatch, switch, seed, **attributes):
    """A trainer whose average is registered with its framework, and that has these further attributes."""
    monkeypatch.setenv(env.HEURISTICS, switch)
    torch.manual_seed(seed)
    trainer = Program(average=nn.Linear(2, 2), **attributes)
    registered = {"accelerator custom_objects[0]": trainer.average}
    owners = {"trainer": trainer, "accelerator": SimpleNamespace(custom_objects=[trainer.average])}
    return trainer, protect(held.with_held({}, {}, lambda: owners, registered=lambda: registered))


class Program:
    def __init__(self, **attributes):
        vars(self).update(attributes)


@pytest.mark.parametrize("switches", [("off", "off"), ("on", "off"), ("off", "on")], ids="-".join)
def test_a_registered_object_is_restored_with_and_without_heuristics(switches, monkeypatch):
    old, old_state = registering(monkeypatch, switches[0], 0)
    new, new_state = registering(monkeypatch, switches[1], 1)
    restart(old_state, new_state)
    assert torch.equal(new.average.weight, old.average.weight)
    assert new_state.objects.unrestored() + new_state.objects.lost() == []


@pytest.mark.parametrize(
    ("change", "name"),
    [
        ({"probe": nn.Linear(1, 1)}, "trainer probe"),
        ({"count": 3}, "trainer.count"),
    ],
)
def test_inferred_state_is_refused_without_heuristics_unless_it_is_dropped(change, name, monkeypatch):
    old, old_state = registering(monkeypatch, "on", 0, count=0)
    vars(old).update(change)
    with pytest.raises(ConfigError, match=f"only the heuristics restore: {name}"):
        restart(old_state, registering(monkeypatch, "off", 1, count=0)[1])
    new, new_state = registering(monkeypatch, "drop", 1, count=0)
    restart(old_state, new_state)
    assert name in new_state.objects.lost()
    assert new.count == 0
    assert torch.equal(new.average.weight, old.average.weight)


@pytest.mark.parametrize(
    "make",
    [
        lambda last: [1, last],
        lambda last: [0.5] * 3 + [last / 2],
        lambda last: [1] * 5000 + [last],
        lambda last: {"best": (last, None), "mean": torch.tensor([last])},
    ],
)
def test_an_attribute_is_not_refused_if_declared_state_has_brought_it_back(make, monkeypatch):
    old, old_state = registering(monkeypatch, "on", 0, seen=[])
    old.seen = make(2)
    restart(old_state, registering(monkeypatch, "off", 1, seen=make(2))[1])
    with pytest.raises(ConfigError, match=r"trainer\.seen"):
        restart(old_state, registering(monkeypatch, "off", 1, seen=make(3))[1])


@pytest.mark.parametrize("switch", ["on", "off"])
def test_a_callbacks_state_dict_is_stored_and_loaded_with_and_without_heuristics(switch, monkeypatch):
    monkeypatch.setenv(env.HEURISTICS, "off")
    old, new = nn.Linear(2, 2), nn.Linear(2, 2)
    stored = CallbackStates(lambda: {"Average": old, "Logger": object()}).state_dict()
    monkeypatch.setenv(env.HEURISTICS, switch)
    states = CallbackStates(lambda: {"Average": new})
    states.load_state_dict(stored)
    assert torch.equal(new.weight, old.weight)
    assert states.state_dict().keys() == {"Average"}


def test_a_module_that_accelerates_hooks_save_is_restored_by_the_heuristics_or_refused(monkeypatch):
    def script(switch):
        monkeypatch.setenv(env.HEURISTICS, switch)
        average = nn.Linear(2, 2)
        hooks = [lambda *_: average.state_dict()]
        return average, protect(held.held_by(partial(registry.hook_variables, hooks), []))

    old, old_state = script("on")
    new, new_state = script("on")
    restart(old_state, new_state)
    assert torch.equal(new.weight, old.weight)
    saved = stored(old_state.others["held"].state_dict())
    with pytest.raises(ConfigError, match="accelerator hooks average"):
        script("off")[1].others["held"].load_state_dict(saved)


def test_an_attribute_that_declared_state_has_brought_back_is_no_reason_to_refuse(monkeypatch):
    old, old_state = registering(monkeypatch, "on", 0, count=0)
    old.count = 3
    _, new_state = registering(monkeypatch, "off", 1, count=3)
    restart(old_state, new_state)
    assert new_state.objects.lost() == []


def test_an_extra_object_cannot_replace_a_main_one():
    with pytest.raises(ConfigError, match="'model', which is taken"):
        held.with_held({"model": nn.Linear(1, 1)}, held.named_extra((), {"model": nn.Linear(1, 1)}), dict)


def test_lightnings_checkpoint_hooks_get_back_what_they_added():
    lightning = pytest.importorskip("lightning")
    from holdfast.runtime.protect.frameworks.lightning.checkpoint_hooks import CheckpointHooks

    class Module(lightning.LightningModule):
        def on_save_checkpoint(self, checkpoint):
            checkpoint["queue"] = self.queue
            checkpoint["state_dict"]["centre"] = self.centre

        def on_load_checkpoint(self, checkpoint):
            self.queue, self.centre = checkpoint["queue"], checkpoint["state_dict"].pop("centre")

    class Best(lightning.Callback):
        value = 9.0

        def on_save_checkpoint(self, trainer, module, checkpoint):
            checkpoint["best"] = self.value

        def on_load_checkpoint(self, trainer, module, checkpoint):
            self.value = checkpoint["best"]
            assert "fit_loop" in checkpoint["loops"]

    def script():
        module, best = Module(), Best()
        trainer = lightning.Trainer(accelerator="cpu", barebones=True, callbacks=[best])
        trainer.strategy.connect(module)
        return module, best, CheckpointHooks(trainer, enabled=True)

    module, best, old = script()
    assert old.state_dict() == {}, "no hook sees the initial weights of a restarted process"
    old.committing()
    assert "AttributeError" in old.state_dict()["failed"], "a hook that raises does not end the training"
    module.queue, module.centre, best.value = deque([np.ones(1)], maxlen=4), torch.tensor(2.0), 0.5
    module, best, new = script()
    new.load_state_dict(stored(old.state_dict()))
    assert (module.queue, module.queue.maxlen, module.centre, best.value) == (deque([1.0]), 4, 2.0, 0.5)
    assert new.missing == []


def test_the_optimizer_keeps_training_the_layers_that_a_lightning_hook_builds_again():
    lightning = pytest.importorskip("lightning")
    from holdfast.runtime.protect.frameworks.lightning.checkpoint_hooks import CheckpointHooks

    class Module(lightning.LightningModule):
        def build(self, classes):
            self.classes = classes
            self.body.head = nn.Linear(2, classes)
            self.scale = nn.Parameter(torch.ones(()))

        def on_save_checkpoint(self, checkpoint):
            checkpoint["classes"] = 3

        def on_load_checkpoint(self, checkpoint):
            self.build(checkpoint["classes"])

    module = Module()
    module.body = nn.Module()
    module.build(3)
    trained = list(module.parameters())
    trainer = lightning.Trainer(accelerator="cpu", barebones=True)
    trainer.strategy.connect(module)
    hooks = CheckpointHooks(trainer, enabled=True)
    hooks.committing()
    del module.classes
    hooks.load_state_dict(stored(hooks.state_dict()))
    assert (module.classes, hooks.missing) == (3, [])
    assert list(map(id, module.parameters())) == list(map(id, trained))


def test_a_lightning_hook_that_adds_nothing_is_called_less_and_less():
    lightning = pytest.importorskip("lightning")
    from holdfast.runtime.protect.frameworks.lightning.checkpoint_hooks import CheckpointHooks

    class Exports(lightning.LightningModule):
        def on_save_checkpoint(self, checkpoint):
            called.append(step)

    called, trainer = [], lightning.Trainer(accelerator="cpu", barebones=True)
    trainer.strategy.connect(Exports())
    hooks = CheckpointHooks(trainer, enabled=True)
    for step in range(1, 20):  # noqa: B007
        hooks.committing()
        assert hooks.state_dict() == {}
    assert called == [1, 2, 4, 8, 16]


def holding(**attributes):
    owner = SimpleNamespace(**attributes)
    return owner, protect(held.with_held({}, {}, lambda: {"trainer": owner}))


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_unusual_held_objects_are_restored_or_passed_over():
    class NeedsArgument:
        def state_dict(self, prefix):
            return {}

        load_state_dict = state_dict

    def script(seed):
        torch.manual_seed(seed)
        queue = nn.Module()
        queue.register_buffer("items", None)
        queue.register_buffer("graph", torch.eye(2).to_sparse())
        return holding(
            scripted=torch.jit._script.script(nn.Linear(2, 2)), lazy=nn.LazyLinear(2), queue=queue, odd=NeedsArgument()
        )

    (old, old_state), (new, new_state) = script(0), script(1)
    old.queue.items, x = torch.ones(3), torch.ones(2)
    expected = old.lazy(old.scripted(x))
    restart(old_state, new_state)
    assert torch.equal(new.lazy(new.scripted(x)), expected)
    assert (new.queue.items.tolist(), new_state.objects.unrestored()) == ([1, 1, 1], [])


def test_a_large_module_that_is_replaced_by_a_copy_is_stored(monkeypatch):
    monkeypatch.setattr(auxiliary_state, "SMALL_BYTES", 1)
    (old, old_state), (new, new_state) = holding(target=nn.Linear(2, 2)), holding(target=nn.Linear(2, 2))
    old.target = nn.Linear(2, 2)
    restart(old_state, new_state)
    assert torch.equal(new.target.weight, old.target.weight)


def test_a_dtype_among_an_optimizers_settings_is_left_to_the_script():
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD([{"params": model.parameters(), "momentum_dtype": torch.bfloat16}], lr=0.1)
    state = protect({"model": model, "optimizer": optimizer})
    restart(state, state)
    assert optimizer.param_groups[0]["momentum_dtype"] is torch.bfloat16


@pytest.mark.parametrize(("kind", "peers"), [(torch.optim.SGD, (0, 1)), (Slow, (0,))])
def test_replicas_share_a_snapshot_only_if_no_code_of_the_user_updates_them(kind, peers):
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=2)
    try:
        model = nn.parallel.DistributedDataParallel(nn.Linear(1, 1), init_sync=False)
        objects = {"model": model, "optimizer": kind(model.parameters())}
        assert ScriptState(objects, rank=0, world_size=2, device=torch.device("cpu")).peers() == peers
    finally:
        dist.destroy_process_group()


def test_ddp_broadcasts_its_buffers_in_the_next_step_if_an_uninterrupted_run_does():
    def script():
        model = nn.parallel.DistributedDataParallel(nn.BatchNorm1d(1), init_sync=False)
        with torch.no_grad():
            model(torch.ones(2, 1))
        return model, protect({"model": model})

    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=1)
    try:
        (old, old_state), (new, new_state) = script(), script()
        old(torch.ones(2, 1))
        assert not new.will_sync_module_buffers()
        restart(old_state, new_state)
        assert new.will_sync_module_buffers()
    finally:
        dist.destroy_process_group()
