"""State that training changes and no snapshot includes is reported once, by name, and nothing else is."""

import itertools
import re
import sys
import textwrap
import types
from pathlib import Path
from unittest import mock

import pytest
import torch

from holdfast.runtime.base.objects import ownership
from holdfast.runtime.base.state.inspection import script_frames
from holdfast.runtime.heuristics.search import budget, digests, places, unprotected
from holdfast.runtime.heuristics.search.unprotected import UnprotectedState, next_search

PRELUDE = """
import copy, itertools, random, weakref
from types import SimpleNamespace
import numpy as np, torch
from torch import nn
from torch.optim.lr_scheduler import ConstantLR, SequentialLR, StepLR
from torch.utils.data import DataLoader
from holdfast.runtime.protect.data.loader import Batches
from holdfast.runtime.base.state.owner import Entry
from holdfast.runtime.heuristics.search.coverage import Protection
from holdfast.runtime.heuristics.search.unprotected import UnprotectedState

class Holder:
    def __init__(self, **parts): vars(self).update(parts)

class Saved(Holder):
    def state_dict(self): raise AssertionError("the search runs no code of the script")

def forever(loader):
    while True: yield from loader

def protection():
    entries = [Entry(name, "weight", parameter.detach()) for name, parameter in model.named_parameters()]
    objects = [*given, memory, found, late]
    return Protection(entries=entries, objects=objects, by_script=True, steps=steps, memory=memory)

model, given, memory, steps, found = nn.GRUCell(2, 2), [], {}, None, []
announced = True
late = []
data, search = torch.randn(300, 2), UnprotectedState({"model": model})
"""
LOOP = """
lost = search.begin(protection) if announced else None
for step in range({updates}):
    model.weight_hh.data += 1
    {body}
    found += search.look(protection)
    late += search.late_values
"""
AVERAGE = "ema = SimpleNamespace(shadow=copy.deepcopy(model))"
AVERAGES = "ema.shadow.weight_hh.data.lerp_(model.weight_hh.data, 0.1)"
SCHEDULES = "optimizer = torch.optim.AdamW(model.parameters()); scaler = torch.amp.GradScaler('cpu')\n"
SCHEDULES += "scheduler = SequentialLR(optimizer, [ConstantLR(optimizer), StepLR(optimizer, 3)], [5])\n"
SCHEDULES += "unused = torch.amp.GradScaler('cpu', enabled=False)\n"
RECURRENT = "hidden = model(data[:1], hx=hidden).detach()"
POSITION = "the position of the iterator batches"
FINDER = "trial = StepLR(torch.optim.SGD([torch.ones((), requires_grad=True)]), 1); trial.optimizer.step()"

FORGOTTEN = [
    (FINDER, "trial.optimizer.param_groups[0]['params'][0].data += step == 20", "SGD, StepLR"),
    (AVERAGE, AVERAGES, "the module ema.shadow (GRUCell)"),
    (
        "ema = copy.deepcopy(dict(model.state_dict()))",
        "ema['weight_hh'] = ema['weight_hh'] + 1",
        "the copy of the weights ema",
    ),
    ("ema = Saved(shadow=[torch.ones(3)])", "ema.shadow[0].data += 1", "the object ema (Saved)"),
    ("stopper = Saved(patience=3)", "stopper.patience -= step == 40", "the object stopper (Saved)"),
    ("norm = Holder(mean=np.zeros(2))", "norm.mean = norm.mean + 1", "the tensor norm.mean"),
    ("queue = torch.zeros(99, 2)", "queue[step] = 1", "the tensor queue"),
    ("noise = np.random.default_rng(0)", "noise.random()", "the random generator noise"),
    ("model.noise = torch.Generator()", "torch.rand(1, generator=model.noise)", "model: noise (GRUCell)"),
    ("model.calls = 0", "model.calls += 1", "model: calls (GRUCell)"),
    ("batches = iter(DataLoader(data))", "next(batches)", POSITION),
    ("batches = forever(DataLoader(data))", "next(batches)", POSITION),
    ("batches = itertools.cycle(zip(list(data), list(data)))", "next(batches)", POSITION),
    ("batches = (data[at] for at in itertools.count())", "next(batches)", POSITION),
    ("read = [iter(DataLoader(data))].__getitem__", "next(read(0))", "the position of a DataLoader (use run.batches)"),
    ("steps = (n for n in ()); counted = enumerate(steps)", "pass", "the count of enumerate() (use run.batch)"),
    (
        "from holdfast.runtime.protect.data.numbered_batches import NumberedBatches\n"
        "steps = NumberedBatches((n for n in range(2)), None, 2, bool); counted = enumerate(steps); next(counted)",
        "pass",
        "the count of enumerate() (use run.batch)",
    ),
    (SCHEDULES + "given = [scheduler, scaler]", "pass", "AdamW"),
    (SCHEDULES + "given = [optimizer, scaler]", "pass", "ConstantLR, SequentialLR, StepLR"),
    (SCHEDULES + "given = [optimizer, scheduler]", "pass", "GradScaler"),
]
HARMLESS = [
    (FINDER, "pass"),
    (AVERAGE + "; given = [ema.shadow]", AVERAGES),
    (AVERAGE + "; given = [ema]", AVERAGES),
    (AVERAGE + "; memory['ema'] = ema.shadow.state_dict()", AVERAGES),
    ("teacher, wrapper = copy.deepcopy(model), nn.Sequential(model)", "teacher.weight_hh.data += step == 1"),
    (SCHEDULES + "given = [optimizer, Holder(parts=[scheduler, scaler])]", "pass"),
    ("hidden = None", "memory['h'] = " + RECURRENT),
    ("pass", "x = data[step : step + 1]; model(x)"),
    ("pass", "batch = {'x': torch.randn(9, 2)}; out = Holder(y=model(batch['x']).detach()); model.last = out.y"),
    ("losses, total, sums = [], 0, torch.zeros(2)", "losses.append(torch.randn(9)); total += 1; sums += 1"),
    ("holder = Holder()", "holder.parts = iter(range(step)); holder.noise = random.Random(step)"),
    ("batches = Batches(list(data))", "next(batches)"),
    ("loader = DataLoader(data); batches = iter(loader); given = [loader.sampler]", "next(batches)"),
    ("noise = random.Random(0); given = [noise]", "noise.random()"),
    ("lazy = type('Lazy', (dict,), {'values': None, '__len__': None, '__iter__': None})()", "pass"),
]


@pytest.fixture
def train(monkeypatch):
    """Runs a loop as the only code of the user, and returns its variables."""
    main = types.ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", main)
    monkeypatch.setattr("holdfast.runtime.base.compat.own_code._is_own_module", lambda name: name == "__main__")
    monkeypatch.setattr("holdfast.runtime.heuristics.search.places.script_frames", tuple)

    def run(setup, body, updates=64):
        vars(main).clear()
        vars(main)["__name__"] = "__main__"
        exec(PRELUDE, vars(main))
        kinds = (torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler, torch.amp.GradScaler)
        main.memory["of other tests"] = holder = main.Holder()
        vars(holder).update({str(id(thing)): thing for kind in kinds for thing in unprotected.living(kind)})
        exec(setup + LOOP.format(body=body, updates=updates), vars(main))
        return main

    return run


@pytest.mark.parametrize(("setup", "body", "names"), FORGOTTEN, ids=[case[2] for case in FORGOTTEN])
def test_unprotected_state_is_named_once(train, setup, body, names):
    assert ", ".join(train(setup, body).found) == names


@pytest.mark.parametrize(("setup", "body"), HARMLESS, ids=range(len(HARMLESS)))
def test_protected_state_statistics_and_temporaries_are_not_reported(train, setup, body):
    assert train(setup, body).found == []


def test_an_average_that_starts_late_is_found(train):
    script = train(AVERAGE, f"step > 20 and {AVERAGES}", updates=256)
    assert script.found == ["the module ema.shadow (GRUCell)"]


def test_the_search_leaves_no_hook_and_keeps_no_tensor_alive(train):
    script = train("hidden, made = None, []", f"copy.deepcopy(model); {RECURRENT}; made.append(weakref.ref(hidden))", 4)
    assert not script.model._forward_pre_hooks
    assert [reference() is None for reference in script.made] == [True, True, True, False]


def test_the_entries_that_only_a_stored_checkpoint_has_are_not_taken_for_names():
    search = UnprotectedState({})
    search.load(["cleared: the module average (Linear)", "judged: script:best", "judged noisy"])
    assert search.names == search.stored() == []


def test_the_searches_grow_rare_and_never_leave_out_more_than_an_eighth_of_a_long_job():
    steps = [4]
    while steps[-1] < 10**7:
        steps.append(next_search(steps[-1]))
    assert steps[:8] == [4, 8, 16, 32, 64, 128, 192, 256]
    assert len(steps) < 130
    assert all(later - step <= max(64, step // 8) for step, later in itertools.pairwise(steps))


@pytest.mark.parametrize(
    ("setup", "body", "again", "names"),
    [
        ("best = 9.0", "best = min(best, 30.5 - step)", "", ["best"]),
        ("best = 9.0", "best = min(best, 30.5 - step)", "best = 8.0", ["best"]),
        ("done = {}", "step == 20 and done.update(warmup=1)", "", ["done"]),
        ("done = {}", "step == 20 and done.update(warmup=1)", "done = {'warmup': 1}", []),
        ("epoch = 0", "epoch = step // 10", "epoch = 7", []),
        ("import time; began = 0.0", "began = time.time()", "", []),
        ("pass", "loss = step / 3", "", []),
        ("log = memory['log'] = []", "log.append(step)", "", []),
    ],
)
def test_a_changed_value_is_lost_unless_the_new_process_has_set_it(train, setup, body, again, names):
    stored = train(setup, body).search.stored()
    assert train(f"{setup}\n{again}\nsearch.load({stored})", "pass", updates=0).lost == names


def test_only_a_value_that_first_changes_late_gets_a_warning(train):
    assert train("total, best = 0, None", "total += 1; best = step if step > 40 else None", 200).late == ["best"]


@pytest.mark.parametrize(("kept", "names"), [("(best, 'path')", []), ("[best]", ["best"])])
def test_a_value_that_is_packed_into_a_tuple_of_the_memory_gets_no_warning(train, kept, names):
    assert train("best = None", f"best = step if step > 40 else None; memory['kept'] = {kept}").late == names


@pytest.mark.parametrize("header", ["", "def main():"], ids=["global", "local"])
def test_the_variable_that_the_loop_assigns_is_not_lost_but_a_counter_beside_it_is(train, monkeypatch, header):
    steps = """
def numbers(count):
    lost.extend(search.begin(protection))
    for number in range(count):
        yield number
        search.look(protection)
"""
    frames = lambda: (frame for frame in script_frames() if frame.f_code.co_filename == "<string>")  # noqa: E731
    monkeypatch.setattr(places, "script_frames", frames)

    def run(count, stored):
        loop = f"done = counter = 0\nfor done in numbers({count}): counter += 1\n"
        loop = f"{header}\n{textwrap.indent(loop, ' ')}main()\n" if header else loop
        return train(f"{steps}\nlost = []; search.load({stored})\n{loop}named = lost\n", "pass", updates=0)

    assert run(0, run(8, []).search.stored()).named == ["counter in main()" if header else "counter"]


def test_a_loop_that_announces_no_start_tells_its_temporaries_by_their_first_changes(train):
    setup = "announced = False; tokens = 0; search.setup_ends(); running = 0.5; best = None; log = []"
    body = "x = [step]; running += step; tokens += 8; log.append(x); best = step if step > 9 else None"
    stored = train(setup, body).search.stored()
    lost = train(f"{setup}; search.load({stored})", body, updates=1).search.take_lost()
    assert sorted(lost) == ["best", "log", "running", "step", "tokens"]


def test_a_postponed_search_precedes_the_next_snapshot_even_if_none_is_due(train):
    script = train("scale = 1", "pass")
    search = script.search
    session = types.SimpleNamespace(identity=types.SimpleNamespace(own_loop=True, rank=1))
    advice = unprotected.Advice(unprotected="{}", values="")
    script.scale = 2
    search.postpone()
    assert search.stored() == []
    search.catch_up(session, 65, script.protection, advice)
    assert search.late_values == ["scale"]
    assert search.stored() != []


@pytest.mark.parametrize(
    ("setup", "body", "is_essential"),
    [
        (AVERAGE, AVERAGES, True),
        ("ema = Saved(shadow=copy.deepcopy(list(model.parameters())))", "ema.shadow[0].data += 1", True),
        ("given = [torch.optim.SGD(model.parameters())]; warm = Saved(of=given[0], at=0)", "warm.at += 1", True),
        (SCHEDULES + "given = [scheduler, scaler]", "pass", True),
        ("meter = Saved(total=0)", "meter.total += 1", False),
        ("model.calls = 0", "model.calls += 1", False),
        ("noise = random.Random(0)", "noise.random()", False),
    ],
)
def test_only_modules_optimizers_and_schedulers_make_a_later_process_inexact(train, setup, body, is_essential):
    script = train(setup, body, updates=4)
    (name,) = script.found
    later = UnprotectedState({})
    later.load(script.search.stored())
    assert (later.essential, later.variables) == (([name], []) if is_essential else ([], [name]))


INSTALLED = """
class Installed(nn.Module):
    __module__ = "installed.layers"
    def __init__(self): super().__init__(); self._calls = 0; self.longest = 0
class Derived(Installed):
    def __init__(self): super().__init__(); self._own = 0
model.part = Derived()
"""


def test_the_attributes_of_a_module_get_a_warning_whichever_package_defines_it(train):
    script = train(INSTALLED, "pass", updates=0)
    session = mock.Mock(identity=types.SimpleNamespace(own_loop=True, rank=0, incarnation=0))
    for step in range(1, 5):
        vars(script.model.part).update(_calls=step, longest=step, _own=step)
        script.search.report(session, step, script.protection, unprotected.Advice(unprotected="{}", values=""))
    names = [f"model: {key} of part (Derived)" for key in ("_calls", "longest", "_own")]
    session.unprotected.assert_called_once_with(", ".join(names), resumed_from=0)
    assert script.search.variables == names


def test_a_bank_that_a_librarys_module_begins_to_fill_late_gets_a_warning(train):
    setup = INSTALLED + "model.part = Installed(); model.part._bank = []"
    assert train(setup, "if step > 5: model.part._bank.append(step)", updates=8).late == ["model.part._bank"]


@pytest.mark.parametrize(("folder", "mark"), [("site-packages", " [library]"), ("clone", "")])
def test_an_installed_package_is_a_library_also_if_it_is_the_main_module(monkeypatch, folder, mark):
    module = types.ModuleType("tuner.trainer")
    module.__file__ = f"/{folder}/tuner/trainer.py"
    monkeypatch.setitem(sys.modules, module.__name__, module)
    monkeypatch.setattr(sys.modules["__main__"], "__package__", "tuner.cli")
    assert ownership.owner_mark(type("Trainer", (), {"__module__": module.__name__})(), "_tokens") == mark


def test_a_method_that_a_wrapper_forwards_is_not_state_but_a_choice_of_methods_is(train):
    body = "if step == 5: model.merge_masks = model.part.merge_masks; model.chosen = model.part.forward"
    assert train("model.part = nn.MultiheadAttention(2, 1)", body, updates=8).late == ["model.chosen"]


def test_the_arguments_that_a_restored_loop_passes_again_are_not_variables_of_the_script():
    def run_epoch(self, epoch, **named):
        best = 0
        return best, places.variable_names(libraries=False)

    loop = {"__name__": "holdfast.runtime.protect.frameworks.loop", "run_epoch": run_epoch}
    _, names = eval("run_epoch(None, epoch=1)", loop)
    assert {name for name in names if name.startswith("run_epoch")} == {"run_epoch():self", "run_epoch():best"}
    assert "run_epoch():epoch" in run_epoch(None, 1)[1]


@pytest.mark.parametrize(
    "data",
    [
        "'x' * (64 << 20)",
        "[b'x' * (1 << 20)] * 2000",
        "[torch.zeros(20_000)] * 2000",
        "[Holder(ids=np.zeros(20_000), mask=np.zeros(20_000)) for _ in range(256)]",
        "np.zeros(4000, 'S20000')",
        "torch.zeros(1 << 21).unfold(0, 1 << 20, 1)",
    ],
)
def test_a_search_reads_a_bounded_part_of_any_data_and_still_finds_the_state_beside_it(train, monkeypatch, data):
    read = []
    hash_of = digests.hash_of

    def counted(buffers):
        buffers = list(buffers)
        read.extend(memoryview(buffer).nbytes for buffer in buffers)
        return hash_of(buffers)

    monkeypatch.setattr(digests, "hash_of", counted)
    script = train(f"job = Holder(corpus={data}, ema=copy.deepcopy(model))", "job.ema.bias_hh.data += 1", updates=3)
    assert script.search.stored() == ["the module job.ema (GRUCell)"]
    assert 0 < sum(read) / 4 < budget.SEARCH_BYTES


def resident_kib(path):
    """What the kernel has mapped of a file into this process."""
    sizes = re.findall(rf"{re.escape(str(path))}\n.*?Rss: +(\d+)", Path("/proc/self/smaps").read_text(), re.DOTALL)
    assert sizes
    return sum(map(int, sizes))


@pytest.mark.parametrize(
    "mapped",
    [
        "np.memmap(path, np.uint16, 'r')",
        "np.split(np.asarray(np.memmap(path, np.float32)), 64)",
        "Holder(tokens=torch.from_file(path, size=1 << 20, dtype=torch.uint8))",
    ],
)
def test_a_search_touches_no_page_of_a_mapped_corpus(train, tmp_path, mapped):
    (path := tmp_path / "shard").write_bytes(bytes(1 << 20))
    script = train(f"path = {str(path)!r}; corpus = {mapped}", "pass", updates=2)
    assert (resident_kib(path), script.search.stored()) == (0, [])


def test_a_change_to_weights_that_were_loaded_from_a_mapped_file_is_found(train, tmp_path):
    torch.save(torch.zeros(9, 9), path := tmp_path / "weights")
    assert train(f"mean = torch.load({str(path)!r}, mmap=True)", "mean += 1", updates=4).found == ["the tensor mean"]


def test_a_tensor_that_a_search_has_read_can_still_grow(train):
    assert len(train("scratch = torch.zeros(1)", "scratch.resize_(step + 2)", updates=2).scratch) == 3


def test_an_object_that_cannot_be_inspected_hides_no_other(train):
    unhashable = "odd = type('Meta', (type,), {'__hash__': None})('Odd', (), {})()"
    assert train(f"{unhashable}; {AVERAGE}", AVERAGES, updates=4).search.names == ["the module ema.shadow (GRUCell)"]


def test_a_failed_search_lets_training_continue_and_is_listed_until_one_succeeds(train, monkeypatch):
    with monkeypatch.context() as broken:
        broken.setattr(places.Inventory, "roots", mock.Mock(side_effect=RuntimeError))
        script = train("pass", "pass", updates=2)
    assert script.search.variables == ["any state that a failed search has missed [library]"]
    script.search.look(script.protection)
    assert script.search.variables == []
