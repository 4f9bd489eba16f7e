"""The parts of `holdfast check` that need no job: the plan of kills, the comparison, and the digests of a trace."""

import collections
import itertools
import random
import sys
import types
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

from holdfast.launcher.cli.check import split_command
from holdfast.launcher.trial.check.diagnosis import judge_determinism, judge_recovery
from holdfast.launcher.trial.check.verdict import CheckVerdict
from holdfast.launcher.trial.faults.scripted import (
    EPOCH_END,
    SAVE,
    kills_after_events,
    plan_kills,
    steps_needed,
    unfired,
)
from holdfast.launcher.trial.record import Run
from holdfast.proto.trace import TraceRecord, Variable
from holdfast.runtime.base.objects.protection import Protection
from holdfast.runtime.base.state.owner import Entry
from holdfast.runtime.heuristics.search.digests import tensor_digest
from holdfast.runtime.heuristics.search.places import PLACES_MAX
from holdfast.runtime.heuristics.search.step_digests import leaf_digests, split_metadata
from holdfast.runtime.heuristics.search.variables import script_variables

STEPS, RESUME = 8, 4


# ---- kills ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("steps", [24, 25, 30, 100, 1000])
def test_four_kills_meet_every_phase_of_short_periods_and_reach_the_end(steps):
    kills = plan_kills(steps, 4, 3)
    for period in (2, 3, 4):
        assert {kill.step % period for kill in kills} == set(range(period))
    assert kills[-1].step == steps - 2
    assert kills[0].step < steps / 2
    assert {kill.rank for kill in kills} == {0, 1, 2}


@pytest.mark.parametrize(("every", "more", "count"), [*itertools.product((1, 7), (0, 1, 5, 90), (1, 4, 64))])
def test_kills_are_distinct_and_fall_between_the_first_snapshot_and_the_end(every, more, count):
    steps = steps_needed(every) + more
    chosen = [kill.step for kill in plan_kills(steps, count, 2, every)]
    assert len(set(chosen)) == len(chosen) == min(count, more + 1)
    assert all(every + 1 < step < steps for step in chosen)


@pytest.mark.parametrize(
    ("saves_in", "epoch_steps", "expected"),
    [(7, 10, [8, 12]), (1, 1, [4, 4]), (21, 21, [22, None]), (99, 99, [None] * 2)],
)
def test_a_kill_follows_the_first_save_and_the_first_epoch_or_the_report_says_so(saves_in, epoch_steps, expected):
    trace = [
        TraceRecord(
            event="commit",
            rank=0,
            incarnation=0,
            step=step,
            epoch=(step - 1) // epoch_steps,
            has_saved=step >= saves_in,
        )
        for step in range(1, 25)
    ]
    events = kills_after_events(trace)
    kills = plan_kills(24, 1, 1, also=set(filter(None, events.values())))
    result = CheckVerdict(ranks=1, determinism=judge_determinism(Run(), Run()), kills=kills, events=events)
    assert list(result.as_json()["killed_after"].values()) == expected
    missed = "".join(line for line in result.lines() if line.startswith("not checked: a kill after"))
    assert [SAVE in missed, EPOCH_END in missed] == [step is None for step in expected]


def test_a_kill_has_fired_only_if_its_rank_died_of_sigkill():
    kills = plan_kills(24, 3, 2)
    died = [{"event": "rank_lost", "rank": rank, "reason": "SIGKILL"} for rank in (1, 0)]
    assert unfired(kills, [*died, {"event": "rank_lost", "rank": 1, "reason": "exit code 1"}]) == [kills[2]]


@pytest.mark.parametrize(
    ("words", "options", "program"),
    [
        ("-- --nproc-per-node 1 S --steps 3", "--nproc-per-node 1", "S --steps 3"),
        ("holdfast run S", "", "S"),
        ("-- --standalone -- S --nnodes 2", "--standalone", "-- S --nnodes 2"),
        ("-- S -- S", "", "S -- S"),
        ("-- --standbys=0 -m json.tool --faults x", "--standbys=0 -m", "json.tool --faults x"),
    ],
)
def test_the_command_is_split_where_the_script_is_named(words, options, program):
    def spelled(text):
        return [__file__ if word == "S" else word for word in text.split()]

    assert split_command(spelled(words))[:2] == (spelled(options), spelled(program))


# ---- the comparison ------------------------------------------------------------------------------------------


def trace(*, killed=False, last=STEPS, **changed):
    """One rank's run. `changed`: field -> function of (step, whether the process is a restart) that gives digests."""

    def record(event, step, incarnation):
        fields = {"tensors": {"w": f"#{step}"}} | {name: make(step, incarnation) for name, make in changed.items()}
        return TraceRecord(event=event, rank=0, incarnation=incarnation, step=step, **fields)

    if not killed:
        return [record("commit", step, 0) for step in range(1, last + 1)]
    lost = [record("commit", step, 0) for step in range(1, RESUME + 2)]
    return [*lost, record("resume", RESUME, 1), *(record("commit", step, 1) for step in range(RESUME + 1, last + 1))]


def verdict(first=None, second=None, killed=None, **changed):
    first = Run(trace=first or trace(**changed))
    determinism = judge_determinism(first, Run(trace=second or trace(**changed)))
    reproduction = judge_recovery(first, Run(trace=killed or trace(killed=True, **changed)), determinism)
    return CheckVerdict(ranks=1, determinism=determinism, reproduction=reproduction if determinism.is_equal else None)


def counter(step, restarted, kind="value"):
    return Variable(str(step - RESUME * restarted), kind)


def test_equal_runs_pass_without_a_note():
    result = verdict()
    assert (result.passed, result.notes(), result.as_json()["resumed_from"]) == (True, [], [RESUME])


def test_weights_that_differ_between_uninterrupted_runs_are_not_deterministic():
    result = verdict(second=trace(tensors=lambda step, _: {"w": f"#{step + (step > 2)}"})).as_json()
    assert (result["passed"], result["deterministic"], result["reproduced"]) == (False, False, None)
    assert result["difference"] == {"trainer": 1, "step": 3, "rank": 0, "names": ("w",)}


def test_runs_of_different_lengths_never_pass():
    assert not verdict(second=trace(last=STEPS - 1)).determinism.is_equal
    assert not verdict(killed=trace(killed=True, last=STEPS - 1)).passed
    assert not verdict(killed=trace(killed=True, last=STEPS + 1)).passed


def test_a_step_that_differs_once_and_is_later_computed_correctly_fails():
    wrong = TraceRecord(event="commit", rank=0, incarnation=2, step=6, tensors={"w": "#other"})
    assert verdict(killed=[wrong, *trace(killed=True)]).reproduction.tensors.step == 6


def test_a_value_that_differs_between_uninterrupted_runs_at_any_step_is_not_compared():
    def times(*seconds):
        return lambda step, restarted: {"memory.seconds": str(step + (step in seconds) + restarted)}

    result = verdict(second=trace(state=times(2)), state=times())
    assert result.passed
    assert "memory.seconds" in result.notes()[0]
    assert verdict(state=times()).reproduction.state.names == ("memory.seconds",)


def test_a_setting_that_only_a_restart_changes_fails_but_a_count_of_restarts_does_not():
    assert not verdict(state=lambda _, restarted: {"param_groups[*].lr": str(restarted)}).passed
    assert verdict(state=lambda _, restarted: {"memory.restarts": str(restarted)}).passed


def test_a_frameworks_log_and_a_lost_number_are_notes_while_training_is_equal():
    result = verdict(
        logged=lambda _, restarted: {"trainer.log": f"#{restarted}"},
        variables=lambda step, restarted: {"main():seen": counter(step, restarted)},
    )
    assert (result.passed, result.causes()) == (True, ())
    assert ["trainer.log" in result.notes()[0], "seen in main()" in result.notes()[1]] == [True, True]


def test_unprotected_weights_fail_unless_they_become_equal_again():
    def scratch(step, restarted):
        return {":copy": counter(step, restarted and step != 6, "weights")}

    result = verdict(variables=lambda step, restarted: {":average": counter(step, restarted, "weights")})
    assert (result.passed, [one.name for one in result.causes()]) == (False, ["average"])
    assert verdict(variables=scratch).passed


def scheduled(position, *, by_script=True, **traits):
    """The verdict on a script with a scheduler at `position(step, restarted)`, whose rates are equal in all runs."""

    def variables(step, restarted):
        last_epoch = position(step, restarted)
        return {":scheduler": Variable(f"#{last_epoch} {restarted}", "scheduler", last_epoch=last_epoch, **traits)}

    start = TraceRecord(event="resume", rank=0, step=0, variables=variables(0, 0))
    killed = [start, *trace(killed=True, variables=variables)]
    return verdict(killed=[replace(record, by_script=by_script) for record in killed], variables=variables)


@pytest.mark.parametrize("position", [lambda step, restarted: step - RESUME * restarted, lambda *_: 0])
def test_an_unprotected_scheduler_fails_before_any_rate_differs_even_if_it_has_not_stepped(position):
    result = scheduled(position)
    assert (result.passed, [cause.name for cause in result.causes()]) == (False, ["scheduler"])
    assert "  A scheduler is not protected, so the learning rates would differ after these steps." in result.lines()
    assert scheduled(position, covered=True).passed


def test_a_scheduler_passes_if_it_is_rebuilt_at_its_step_is_finished_or_is_not_the_scripts_to_protect():
    assert scheduled(lambda step, _: step).passed
    assert scheduled(lambda *_: 100).passed
    assert scheduled(lambda *_: 0, is_unrelated=True).passed
    assert scheduled(lambda *_: 0, by_script=False).passed


def test_the_cause_is_what_differs_on_resuming_and_not_what_follows_from_it():
    def variables(step, restarted):
        resuming, diverged = restarted and step == RESUME, restarted and step > RESUME
        found = {
            ":initialised": Variable("None" if resuming else str(step)),
            ":library.calls": counter(step, restarted)._replace(own=False),
            ":count": counter(step, restarted),
            ":consequence": Variable(str(step + diverged)),
            ":holder": Variable("#", "object"),
        }
        return (
            found if resuming else found | {":loss": Variable(str(diverged)), ":holder.lazy": counter(step, diverged)}
        )

    result = verdict(tensors=lambda step, restarted: {"w": f"#{step}{restarted}"}, variables=variables)
    assert [one.name for one in result.causes()] == ["count", "holder.lazy", "library.calls", "initialised"]
    assert "    count: 0 instead of 4 after step 4" in list(result.lines())


def noisy(*, restores=True, state=lambda run, step: {}, variables=lambda run, step, restarted: {}, passes=lambda _: []):
    """The verdict on three runs that begin with equal weights and then drift apart."""

    def run(number):
        fields = {
            "tensors": lambda step, restarted: {"w": f"#{number} {step} {bool(restarted) and not restores}"},
            "state": lambda step, _: state(number, step),
            "variables": lambda step, restarted: variables(number, step, restarted),
        }
        start = TraceRecord(event="resume", rank=0, incarnation=0, step=0, variables=variables(number, 0, 0))
        return Run(trace=[start, *trace(killed=number == 3, **fields), *passes(number)])

    determinism = judge_determinism(run(1), run(2))
    return CheckVerdict(ranks=1, determinism=determinism, reproduction=judge_recovery(run(1), run(3), determinism))


def test_a_noisy_script_passes_and_is_told_what_was_not_compared():
    result = noisy().as_json()
    assert (result["passed"], result["deterministic"], result["reproduced"]) == (True, False, True)
    assert "not compared: the weights" in result["notes"][0]
    assert "not compared: the first loss" in result["notes"][1]


@pytest.mark.parametrize(
    ("forward_noise", "loss", "batch", "names"),
    [
        (0, 1.0, "a", None),
        (0, 1.0, "b", ("the batch",)),
        (0, 1.001, "a", ("the loss (1.001 instead of 1)",)),
        (1e-4, 1.001, "a", None),
        (1e-4, 1.1, "a", ("the loss (1.1 instead of 1)",)),
    ],
)
def test_a_new_process_of_a_noisy_script_must_get_its_predecessors_batch_and_loss(forward_noise, loss, batch, names):
    def passes(run):
        before = TraceRecord(event="backward", rank=0, step=RESUME + 1, loss=1.0, logged={"batch": "a"})
        after = replace(before, incarnation=1, loss=loss, logged={"batch": batch})
        return [before, after] if run == 3 else [replace(before, step=1, loss=2 + run * forward_noise)]

    result = noisy(passes=passes)
    difference = result.reproduction.tensors
    assert (result.passed, difference and difference.names) == (names is None, names)


def test_noise_does_not_excuse_a_wrong_restore_or_another_learning_rate():
    assert (noisy(restores=False).passed, noisy(restores=False).reproduction.tensors.step) == (False, RESUME)
    assert not noisy(state=lambda run, step: {"param_groups[*].lr": str(run == 3 and step > RESUME)}).passed


def test_another_first_batch_is_not_noise():
    def passes(run):
        return [TraceRecord(event="backward", rank=0, step=1, loss=1.0, logged={"batch": str(run)})]

    assert not noisy(passes=passes).determinism.is_noisy


def test_drawing_from_an_unseeded_generator_is_not_noise():
    assert noisy(state=lambda run, step: {"rng.numpy.keys": f"#{run}", "rng.torch": f"#{step}"}).determinism.is_noisy
    drawing = noisy(state=lambda run, step: {"rng.numpy.keys": f"#{run}", "rng.numpy.position": str(step)})
    assert not drawing.determinism.is_noisy


def test_in_a_noisy_script_a_lost_average_fails_a_lost_sum_is_noted_and_a_time_or_scratch_copy_is_no_cause():
    def variables(run, step, restarted):
        def weights(updates):
            return Variable(f"#{updates and run} {updates}", "weights", tensors=2, magnitude=updates * (1 + 1e-4 * run))

        since_start = step - RESUME * restarted
        return {
            ":average": weights(since_start),
            ":scratch": weights(step if step > RESUME + 1 else since_start),
            ":total": Variable(str(since_start * (1 + 1e-4 * run))),
            ":now": Variable(str(100 * run + step + 10 * restarted)),
        }

    result = noisy(variables=variables)
    assert (result.passed, [cause.name for cause in result.causes()]) == (False, ["average"])
    assert "noise may hide: scratch, total." in result.notes()[-1]


def test_a_record_round_trips_through_its_encoding():
    (record, *_) = trace(variables=lambda step, restarted: {":é\n": counter(step, restarted)})
    assert TraceRecord.decode(record.encode()) == record


# ---- digests -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.bool])
def test_one_element_of_a_large_tensor_changes_its_digest(dtype):
    tensor = torch.zeros(2000, 1000, dtype=dtype).t()
    before = tensor_digest(tensor)
    tensor[617, 1203] = 1
    assert before != tensor_digest(tensor) == tensor_digest(tensor.contiguous())


def test_bookkeeping_is_left_out_and_the_items_of_a_list_share_a_name():
    run = {"memory": {"log": [{"loss": 1.0, "time": 5.0}, {"loss": 0.5, "time": 6.0}]}, "data": None, "told": True}
    metadata = {"origin": {"generation": 2}, "user": {"run": run, "trainer": {"log": ""}, "Scaler": {"scale": 2.0}}}
    state, logged = map(leaf_digests, split_metadata(metadata))
    assert state.keys() == {"memory.log[*].loss", "memory.log[*].time", "data position", "Scaler.state_dict().scale"}
    assert logged.keys() == {"trainer.log"}
    run["data"] = {"epoch": 1, "taken": 3, "path": {"now": {"dataset.cache": b"#0"}}, "samples": {"newest": 2}}
    metadata["user"]["--recovery"] = {"rebuilt": {"0": 4}}
    names = leaf_digests(split_metadata(metadata)[0]).keys() - state.keys()
    assert names == {"data position.epoch", "data position.taken"}


@pytest.fixture
def script(monkeypatch):
    """Runs source text as the only user code; `look()` in it returns the variables."""
    main = types.ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", main)
    monkeypatch.setattr("holdfast.runtime.base.compat.own_code._is_own_module", lambda name: name == "__main__")
    vars(main).update(np=np, torch=torch, nn=nn, random=random, collections=collections, itertools=itertools)
    vars(main).update(Entry=Entry, look=lambda entries=(): script_variables(Protection(entries=entries)))

    def run(text):
        exec(text, vars(main))
        return vars(main)

    return run


@pytest.mark.parametrize(
    ("setup", "change", "name"),
    [
        ("g = np.random.RandomState(0)", "g.rand()", ":g"),
        ("g = np.random.default_rng(0)", "g.random()", ":g"),
        ("g = torch.Generator()", "torch.rand(1, generator=g)", ":g"),
        ("g = {'a': random.Random(0)}", "g['a'].random()", ":g['a']"),
        ("c = itertools.count()", "next(c)", ":c"),
        ("s = {'a'}", "s.add('b')", ":s"),
        ("q = collections.deque(range(9000))", "q[-1] = 0", ":q"),
        ("b = np.zeros((10**6, 2))", "b[3] = 1", ":b"),
        ("class A: n = 0", "A.n += 1", ":A.n"),
        ("class A: pass\nenvs = [A(), A()]\nenvs[1].t = 0", "envs[1].t = 1", ":envs[1].t"),
        ("def f():\n for i in range(9): yield i\nit = f(); next(it)", "next(it)", ":it"),
        ("def f():\n n = [0]\n return lambda: n.append(1)\nhook = f()", "hook()", ":hook.n"),
        ("m = nn.Sequential(nn.ReLU()); m[0].register_buffer('c', torch.ones(1), False)", "m[0].c += 1", ":m.0.c"),
        ("m = nn.Linear(2, 2)", "m.bias.data += 1", ":m"),
    ],
)
def test_a_change_of_a_variable_is_seen_under_its_name(script, setup, change, name):
    before = script(f"{setup}\nfound = look()").pop("found")
    assert script("found = look()").pop("found") == before
    after = script(f"{change}\nfound = look()").pop("found")
    assert [key for key in before if before[key] != after[key]] == [name]


def test_only_unprotected_weights_count_as_weights(script):
    found = script(
        "model, teacher = nn.Linear(2, 3), nn.Linear(2, 3)\n"
        "shadow = {name: one.clone().detach() for name, one in model.named_parameters()}\n"
        "found = look([Entry(name, 'weight', one.detach()) for name, one in model.named_parameters()])"
    )["found"]
    assert [name for name, variable in found.items() if variable.kind == "weights"] == [":teacher", ":shadow"]


def test_the_search_runs_no_user_code_and_is_bounded(script):
    names = script(
        "calls = []\n"
        "def spy(*_): calls.append(1); raise AttributeError\n"
        "class Lazy: __getattribute__ = __eq__ = __repr__ = __len__ = spy; __class__ = __dict__ = property(spy)\n"
        "class Shuffled(list): __iter__ = __getitem__ = __len__ = spy\n"
        "class Node: pass\n"
        "lazy, inside, shuffled, cycle, wide = Lazy(), [Lazy()] * 50, Shuffled(range(10**5)), [], Node()\n"
        "cycle.append(cycle); vars(wide).update({f'a{i}': i for i in range(10**5)})\n"
        "freed = torch.ones(10**6); freed.untyped_storage().resize_(0)\n"
        "odd = [torch.ones(2, device='meta'), torch.eye(2).to_sparse(), torch.ones(0), np.array([lazy]), 10**5000]\n"
        "class Unhashable(type): __hash__ = None\n"
        "strange = Unhashable('Strange', (), {})()\n"
        "system, secret = random.SystemRandom(), 'hunter2'\n"
        "def train(local=3): return look()\n"
        "calls.clear(); found = train()"
    )
    assert names["calls"] == []
    assert names["found"]["train():local"].digest == "3"
    assert len(names["found"]) < PLACES_MAX
    assert "hunter2" not in repr(names["found"])
