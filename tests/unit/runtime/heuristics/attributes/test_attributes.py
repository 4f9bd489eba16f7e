"""A program that is restarted after any step continues as the same program does without a restart."""

import enum
import io
import queue
import random
from collections import Counter, defaultdict, deque
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from holdfast.ckpt.memory import metadata as blob
from holdfast.ckpt.memory.history import Histories
from holdfast.runtime.heuristics.attributes.save_hooks import HookVariables
from holdfast.runtime.protect.frameworks.declared_objects import CallbackStates
from holdfast.runtime.protect.frameworks.framework_state import ATTRIBUTES, held_by, with_held
from holdfast.runtime.protect.state.module_attributes import ModuleAttributes
from holdfast.runtime.protect.state.objects import ScriptObjects
from holdfast.runtime.protect.state.param_names import named
from holdfast.runtime.protect.state.script_state import ScriptState
from holdfast.runtime.protect.state.values import Packer, Unpacker

from support.counting import counted

Phase = enum.Enum("Phase", "WARM HOT")


class Callback(SimpleNamespace):
    epochs = 0


class Layer(nn.Module):
    def __init__(self, **attributes):
        super().__init__()
        self.linear = nn.Linear(400, 400)
        self.register_buffer("centre", torch.zeros(2), persistent=False)
        vars(self).update(attributes)


class Meter:
    total = 0


def protected(model=None, **owners):
    models = [model] if model else []
    return held_by(lambda: owners, models, models)


def restart(old, new):
    """Returns what is reported as lost."""
    for name, state in old.items():
        encoded, tensors = blob.encode(state.state_dict(), is_tensor=torch.is_tensor)
        if stored := blob.decode(encoded, [tensor.clone() for _, tensor in tensors]):
            new[name].load_state_dict(stored)
    return [name for state in new.values() for name in state.missing]


@dataclass(slots=True)
class Slotted:
    updates: int = 0
    inner: object = None


class PartlySlotted(nn.Module):
    __slots__ = ("__hidden", "calls")

    def count(self):
        self.calls = getattr(self, "calls", 0) + 1
        self.__hidden = getattr(self, "_PartlySlotted__hidden", 0) + 2
        return self.calls, self.__hidden


def values_in_slots():
    callback = Callback(progress=Slotted(inner=Slotted(inner=Meter())))
    model = PartlySlotted()
    yield protected(model, callback=callback)
    while True:
        outer = callback.progress
        outer.updates += 1
        outer.inner.updates += outer.updates
        outer.inner.inner.total += 3
        yield outer.updates, outer.inner.updates, outer.inner.inner.total, model.count()


def counters_and_containers():
    shared = []
    trainer = SimpleNamespace(count=0, recent=deque(maxlen=2), history=shared, phase=Phase.WARM, counts=np.zeros(3))
    trainer.meters = defaultdict(Meter)
    yield protected(trainer=trainer)
    while True:
        trainer.count += 1
        trainer.recent.append(torch.tensor(trainer.count))
        trainer.history.append(trainer.count / 3)
        trainer.counts[trainer.count % 3] += 1
        trainer.meters[trainer.count % 2].total += np.float32(0.1)
        vars(trainer).setdefault("late", Counter())[trainer.count % 2, "key"] += 1
        if trainer.count == 2:
            trainer.phase = Phase.HOT
        totals = [meter.total for meter in trainer.meters.values()]
        yield shared, trainer.recent, trainer.phase, trainer.counts, trainer.late, totals


def a_callback_that_writes_to_losses_once():
    model = Layer(is_sharp=False)
    trainer = SimpleNamespace(losses={"own": Layer(strength=0.0), "torch": nn.CrossEntropyLoss()})
    callback = Callback(done=False)
    yield protected(model, trainer=trainer, callback=callback)
    while True:
        callback.epochs += 1
        model.centre += 1
        if callback.epochs >= 2 and not callback.done:
            callback.done = model.is_sharp = True
            trainer.losses["own"].strength += 1
            trainer.losses["torch"].label_smoothing += 0.1
        yield model.is_sharp, model.centre, trainer.losses["own"].strength, trainer.losses["torch"].label_smoothing


def flags_that_guard_a_setup():
    model = Layer()
    callback = Callback(hooked=False, halved=False, scale=1.0)
    logger = Callback(opened=False, file=None)
    yield protected(model, callback=callback, logger=logger)
    while True:
        callback.epochs += 1
        if not callback.hooked:
            model.linear.register_forward_hook(lambda *_: "hooked")
            callback.hooked = True
        if not logger.opened:
            logger.file = io.StringIO()
            logger.opened = True
        if callback.epochs >= 2 and not callback.halved:
            callback.scale /= 2
            callback.halved = True
        yield model.linear(torch.ones(400)), logger.file.write("x"), callback.scale


def averages_and_a_switch_between_tensors():
    tables = [torch.zeros(2), torch.ones(2)]
    callback = Callback(early={"weight": torch.zeros(400, 400)}, late=None, table=tables[0])
    yield protected(Layer(), callback=callback)
    while True:
        callback.early["weight"].data.add_(1)
        callback.late = [torch.ones(400, 400) + (callback.late or [0])[0]]
        callback.table = tables[1]
        yield callback.early["weight"].sum(), callback.late[0].sum(), tables


def a_helper_and_the_outputs_of_a_step():
    model = Layer(_length=0, _cache=None)
    trainer = SimpleNamespace(count=0, helper=SimpleNamespace(chance=random.Random(0), norm=nn.BatchNorm1d(1)))
    yield protected(model, trainer=trainer)
    while True:
        trainer.count += 1
        trainer.logits = model.linear(torch.ones(400, 400))
        trainer.helper.norm(torch.ones(2, 1))
        if not model._length:
            model._length = 400
            model._cache = torch.ones(400, 400)
        yield trainer.count, trainer.helper.chance.random(), trainer.helper.norm.running_mean, model._cache.shape


def the_variables_of_save_hooks():
    best = 0
    norm = nn.BatchNorm1d(1)
    progress = {"seen": 0}

    def write():
        pytest.fail(f"a hook was called to save {norm}")

    def load(progress, models, folder):
        nonlocal best
        best = models.pop()

    yield protected(hooks=HookVariables([lambda *_: write(), partial(load, progress)]))
    while True:
        best += 1
        progress["seen"] += 2
        norm(torch.ones(2, 1))
        yield best, progress, norm.running_mean


@pytest.mark.parametrize("steps", [1, 3])
@pytest.mark.parametrize(
    "program",
    [
        counters_and_containers,
        values_in_slots,
        a_callback_that_writes_to_losses_once,
        flags_that_guard_a_setup,
        averages_and_a_switch_between_tensors,
        a_helper_and_the_outputs_of_a_step,
        the_variables_of_save_hooks,
    ],
)
def test_a_program_that_is_restarted_twice_continues_as_an_unbroken_one(program, steps):
    unbroken = program()
    next(unbroken)
    old = None
    for _ in range(3):
        process = program()
        state = next(process)
        assert old is None or restart(old, state) == []
        for _ in range(steps):
            assert repr(next(process)) == repr(next(unbroken))
            state[ATTRIBUTES].state_dict()
        old = state


def test_settings_and_other_libraries_objects_stay_and_a_repeated_hook_is_undone():
    before = Callback(limit=3, waited=0, seen=[], jobs=queue.Queue())
    after = Callback(limit=5, waited=0, seen=[], jobs=queue.Queue())
    states = [protected(callback=callback) for callback in (before, after)]
    before.waited = 2
    before.jobs.put(1)
    after.epochs = 4
    after.seen.append(1)
    assert restart(*states) == []
    assert (after.limit, after.waited, after.epochs, after.seen, after.jobs.qsize()) == (5, 2, 0, [], 0)


def test_an_object_with_a_resource_that_this_process_lacks_starts_over_and_is_reported():
    before, after = (Callback(written=0, loss=Layer(filled=0, file=None)) for _ in range(2))
    states = [protected(ramp=callback) for callback in (before, after)]
    before.written = before.loss.filled = 1
    before.loss.file = io.StringIO()
    assert restart(*states) == ["filled, file of ramp loss"]
    assert (after.written, after.loss.filled, after.loss.file) == (1, 0, None)


@pytest.mark.parametrize(("changed", "essential"), [(1, ["seen, file of log"]), (0.5, [])])
def test_a_job_stops_rather_than_restart_the_count_of_such_a_callback(changed, essential):
    before, after = (Callback(seen=0, file=None) for _ in range(2))
    old, new = (protected(log=callback) for callback in (before, after))
    before.seen = changed
    before.file = io.StringIO()
    assert restart(old, new) == ["seen, file of log"]
    assert new[ATTRIBUTES].essential() == essential


class Declaring(Callback):
    def state_dict(self):
        return {"seen": self.seen}

    def load_state_dict(self, state):
        self.seen = state["seen"]


def test_a_callback_with_a_state_dict_is_restored_by_that_alone():
    def script():
        callback = Declaring(seen=None, calls=0, noise=random.Random(0))
        return callback, protected(callback=callback) | {"declared": CallbackStates(lambda: {"callback": callback})}

    (before, old), (after, new) = script(), script()
    before.seen = SimpleNamespace(rows=list(range(20_000)))
    before.calls = before.noise.random()
    after.seen = SimpleNamespace(rows=[])
    after.calls = 7
    assert restart(old, new) == []
    assert (after.seen, after.calls, after.noise.random()) == (before.seen, 7, before.calls)


def test_the_attributes_that_an_earlier_release_stored_for_such_a_callback_still_load():
    callback = Declaring(seen=0)
    state = protected(callback=callback)[ATTRIBUTES]
    state.load_state_dict({"objects": {"callback": {"seen": {"tree": 3, "tensors": []}}}, "needs": "{}"})
    assert (callback.seen, state.missing) == (3, [])


def under_protect(model):
    return ScriptState({"model": model}, rank=0, world_size=1, device=torch.device("cpu")).others


def under_a_framework(model):
    objects = with_held({"model": model}, {}, lambda: {"trainer": SimpleNamespace()})
    return ScriptState(objects, rank=0, world_size=1, device=torch.device("cpu")).others


@pytest.mark.parametrize("protect", [under_protect, under_a_framework])
@pytest.mark.parametrize("package", [__name__, "installed.layers", "transformers.models.bank"])
def test_the_attributes_of_any_module_come_back_at_any_size(package, protect):
    class Bank(nn.Module):
        __module__ = package

        def __init__(self):
            super().__init__()
            self._count = 0
            self.rows = []
            self.scores = [0.0] * 50_000
            self.mean = torch.zeros(3)
            self.counts = np.zeros(2)
            self.noise = torch.Generator().manual_seed(0)
            self.dropout = nn.Dropout(0.5)
            self.log = io.StringIO()

        def forward(self):
            self._count += 1
            self.rows += list(torch.rand(2500, 64, generator=self.noise))
            self.scores[20_000 + self._count] = self._count / 3
            self.mean.data += 1
            self.counts += 2
            self.dropout.p /= 2
            self.log.write("x")
            rows = torch.stack(self.rows).tolist()
            return self._count, rows, list(self.scores), self.mean.tolist(), self.counts.tolist(), self.dropout.p

    before, after = Bank(), Bank()
    old, new = protect(before), protect(after)
    before()
    before()
    assert restart(old, new) == []
    assert after.log.getvalue() == ""
    assert after() == before()


def test_a_rank_with_other_stages_gets_the_attributes_of_its_own_modules():
    def stage(*names):
        modules = {name: nn.Dropout(0.5) for name in names}
        model = nn.ModuleDict(modules)
        return modules, ModuleAttributes(named({"model": model}), [model], ScriptObjects({"model": model}))

    stored = []
    for number, (modules, attributes) in enumerate([stage("a", "b"), stage("c")]):
        for module in modules.values():
            module.p = number / 4
        stored.append({name: state.state_dict() for name, state in attributes.states.items()})
    modules, attributes = stage("b", "c")
    for name, state in attributes.own_part(stored).items():
        attributes.states[name].load_state_dict(state)
        assert attributes.states[name].missing == []
    assert [module.p for module in modules.values()] == [0.0, 0.25]


def test_the_callback_values_of_an_earlier_release_still_load():
    callback = Callback(waited=0)
    stored = {"Patience": '[{"waited": 2, "best": [0.5, "float64", "cpu"], "mean": [3, "int32", "numpy"]}, {}]'}
    protected(Patience=callback)[ATTRIBUTES].load_state_dict(stored)
    assert repr(callback) == repr(Callback(waited=2, best=torch.tensor(0.5, dtype=torch.float64), mean=np.int32(3)))


def test_a_model_card_is_not_reported_as_lost_state():
    from huggingface_hub import CardData

    class Card(CardData):
        pass

    first = Layer(card=Card())
    old = protected(first)
    vars(first.card).update(results={Meter(): 0.5}, evaluations=1)
    assert restart(old, protected(Layer(card=Card()))) == []


def test_a_long_log_is_restored_with_its_edits_and_adds_no_work_to_a_step():
    callback = Callback(log=[])
    old = protected(callback=callback)
    lines = []
    for count in (1024, 15 * 1024):
        callback.log += [{"step": step, "loss": step / 7} for step in range(count)]
        old[ATTRIBUTES].state_dict()
        lines.append(counted(old[ATTRIBUTES].state_dict)[0])
    assert lines[1] <= lines[0]
    callback.log[5]["best"] = True
    again = Callback(log=[])
    assert restart(old, protected(callback=again)) == []
    assert again.log == callback.log


class Block(nn.Module):
    def __init__(self, config):
        super().__init__()
        vars(self).update(config=config, scale=1, sizes=[1])
        self.register_buffer("centre", torch.zeros(2), persistent=False)


def blocks(count):
    config = SimpleNamespace(rate=0.1)
    return nn.Sequential(*(Block(config) for _ in range(count)))


def step_without_snapshot(state):
    assert state.is_as_predicted(1)
    return state.predicted_state(), state.prediction_check()


def test_untouched_modules_add_no_work_to_a_step():
    lines = []
    for count in (50, 500):
        states = protected(blocks(count)).values()
        work = [sum(counted(partial(step_without_snapshot, state))[0] for state in states) for _ in range(2)]
        lines.append(work[-1])
    assert lines[0] == lines[1]


def test_settings_that_have_changed_once_are_stored_without_being_searched_in_each_step():
    old, new = blocks(50), blocks(50)
    states = protected(old)
    for scale in (2, 3):
        for block in old:
            block.scale = scale
        work = [counted(states[ATTRIBUTES].state_dict)[0] for _ in range(20)]
        assert counted(states[ATTRIBUTES].predicted_state)[0] < work[5] / 4
        assert restart(states, protected(new)) == []
        assert [block.scale for block in new] == [scale] * 50
        new = blocks(50)


@pytest.mark.parametrize(
    "change",
    [
        lambda block: setattr(block, "scale", 2),
        lambda block: block.sizes.append(2),
        lambda block: block.centre.add_(1),
        lambda block: setattr(block, "centre", torch.ones(2)),
        lambda block: setattr(block.config, "rate", 0.2),
    ],
)
def test_the_first_change_to_a_module_is_in_the_next_snapshot(change):
    models = [blocks(50), blocks(50)]
    old = protected(models[0])
    for _ in range(3):
        old[ATTRIBUTES].state_dict()
    _, is_unchanged = step_without_snapshot(old[ATTRIBUTES])
    models[0].eval()
    assert is_unchanged()
    change(models[0][30])
    assert not is_unchanged()
    assert restart(old, protected(models[1])) == []
    found = [[(part.scale, part.sizes, part.centre.tolist(), part.config) for part in model] for model in models]
    assert found[0] == found[1]


@pytest.mark.parametrize(
    ("change", "is_costly"),
    [
        (lambda model: model.rows.append(torch.zeros(8)), False),
        (lambda model: model.rows.append(torch.zeros(1 << 18)), True),
        (lambda model: model.rows.extend(torch.zeros(300, 1)), True),
        (lambda model: model.window.append(model.window.pop(0)), True),
    ],
)
def test_only_snapshots_capture_attributes_that_would_slow_every_step(change, is_costly):
    model = Layer(prompts=[[1] * 100 for _ in range(500)], rows=[], window=list(range(5000)))
    state = protected(model)[ATTRIBUTES]
    for _ in range(3):
        change(model)
        assert "prompts" not in state.state_dict()["objects"]["module 0 (Layer)"]
    assert state.is_costly == is_costly


def test_a_long_dict_is_restored_in_place():
    saved = {key: {"count": key} for key in range(100)}
    inner = {}
    there = {7: inner}
    assert Unpacker().unpack(Packer(histories=Histories()).pack(saved), there) is there
    assert (there, inner) == (saved, {"count": 7})


def test_what_an_installed_trainer_loses_is_marked_as_the_librarys_and_leaves_no_doubt():
    installed = type("Trainer", (), {"__module__": "installed.trainer"})
    trainers = installed(), installed()
    old, new = (protected(trainer=trainer) for trainer in trainers)
    vars(trainers[0]).update(_calls=3, _queue=queue.Queue())
    assert restart(old, new) == ["_calls, _queue of trainer [library]"]
    assert new[ATTRIBUTES].essential() == []


def test_what_custom_fwd_notes_on_a_module_comes_back():
    old, new = Layer(), Layer()
    before, after = protected(old), protected(new)
    torch.amp.custom_fwd(lambda module: None, device_type="cpu")(old)
    assert restart(before, after) == []
    assert (new._dtype, new._fwd_used_autocast) == (torch.bfloat16, False)
    assert [name for state in after.values() for name in state.lost] == []


def test_a_flag_that_is_reported_as_lost_gets_no_note_of_its_own():
    old, new = Callback(is_open=False, file=None), Callback(is_open=False, file=None)
    before, after = protected(logger=old), protected(logger=new)
    old.is_open = True
    old.file = io.StringIO()
    restart(before, after)
    assert "logger.is_open" in after[ATTRIBUTES].lost
    assert after[ATTRIBUTES].note == ""
