"""A loop that is cut short and run again from its last state ends with the variables of an unbroken one."""

import time
from collections import Counter, defaultdict, deque

import numpy as np
import pytest
import torch

from holdfast.ckpt.memory import metadata
from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.runtime.base.objects.findings import Findings
from holdfast.runtime.base.repeat import launch
from holdfast.runtime.heuristics.attributes.variables.restoring import ScriptVariables
from holdfast.runtime.heuristics.experiment import program
from holdfast.runtime.protect.state.variables import Variables

pytestmark = pytest.mark.usefixtures("only_scripts")


@pytest.fixture
def only_scripts(monkeypatch):
    """The functions named `script` are the whole program."""
    frames = program.own_frames
    monkeypatch.setattr(program, "own_frames", lambda: (one for one in frames() if one.f_code.co_name == "script"))


class Killed(Exception):
    pass


class Process:
    """Has the steps of a protected loop, and is killed after the step `last`."""

    def __init__(self, earlier=None, last=None, unprotected=(), ranks=1):
        findings = Findings()
        findings.load(unprotected)
        self.variables = ScriptVariables({}, findings, ranks)
        self.last, self.lost = last, []
        self.step, self.state = (earlier.step, earlier.state) if earlier else (0, {})
        self.variables.load_state_dict(self.state)

    def epochs(self, count, length):
        for epoch in range(max(self.step - 1, 0) // length, count):
            self.variables.epoch_begins()
            yield epoch

    def steps(self, until):
        self.lost += self.variables.loop_begins(self.step, until)
        while self.step < until:
            yield self.step
            self.step += 1
            self.state = self.variables.state_dict()
            metadata.encode(self.state, is_tensor=torch.is_tensor)
            if self.step == self.last:
                raise Killed


def killed(script, last, earlier=None, **options):
    process = Process(earlier, last, **options)
    with pytest.raises(Killed):
        script(process)
    return process


KINDS = {
    "sum": (lambda: 0.0, lambda value, step: value + step / 3),
    "best": (lambda: float("inf"), lambda value, step: min(value, abs(step - 2))),
    "late number": (lambda: None, lambda value, step: step if value is None else value),
    "numpy number": (lambda: np.float32(0), lambda value, step: value + step),
    "number to tensor": (lambda: 0, lambda value, step: value + torch.tensor(step)),
    "tensor": (lambda: torch.zeros(2), lambda value, step: value.add_(step)),
    "array": (lambda: np.zeros(2), lambda value, step: np.add(value, step, out=value)),
    "tuple": (lambda: (0, 0.0), lambda value, step: (value[0] + 1, value[1] + step)),
    "list": (list, lambda value, step: value.append(step / 7) or value),
    "long list": (list, lambda value, step: value.extend(range(900)) or value),
    "set": (set, lambda value, step: value.add(step) or value),
    "window": (lambda: deque(maxlen=6), lambda value, step: value.append(step) or value),
    "counts": (Counter, lambda value, step: value.update([step % 2]) or value),
    "logs by name": (lambda: defaultdict(list), lambda value, step: value["loss"].append(step) or value),
}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("is_new_launch", [False, True])
def test_a_variable_gets_the_value_of_the_unbroken_run_through_two_kills(kind, is_new_launch, monkeypatch):
    monkeypatch.setattr(launch, "is_new", lambda: is_new_launch)
    make, change = KINDS[kind]

    def script(run):
        value = make()
        for step in run.steps(8):
            value = change(value, step)
        return repr(value)

    last = Process(killed(script, 6, killed(script, 4)))
    assert (script(last), last.lost) == (script(Process()), [])


def test_variables_that_share_a_list_still_do_and_a_number_from_the_body_comes_back():
    def script(run):
        history = {"loss": []}
        losses = history["loss"]
        best = 9
        for step in run.steps(6):
            losses.append(step)
            if abs(step - 1) < best:
                best, best_step = abs(step - 1), step
        return history, best_step

    assert script(Process(killed(script, 4))) == ({"loss": [0, 1, 2, 3, 4, 5]}, 1)


def test_a_new_launch_keeps_the_settings_of_an_edited_script(monkeypatch):
    monkeypatch.setattr(launch, "is_new", lambda: True)

    def script(run, limit=1, weight=1.0):
        count = 0
        for _ in run.steps(4):
            count += 1
            weight /= 2
        return limit, weight, count

    assert script(Process(killed(script, 2)), limit=5, weight=8.0) == (5, 2.0, 4)


@pytest.mark.parametrize("late", [True, "text", iter([]), torch.zeros(9999)], ids=["flag", "text", "object", "large"])
def test_none_comes_back_beside_one_that_cannot(late):
    def script(run):
        scale, ready = 1, None
        for step in run.steps(6):
            if step >= 2 and ready is None:
                scale, ready = scale * 2, late
        return scale

    assert script(Process(killed(script, 4))) == 2


def test_a_variable_that_was_stored_is_named_once_it_no_longer_is():
    def script(run):
        count, is_late = 0, False
        for step in run.steps(6):
            count, is_late = count + 1, step >= 3
        return count, is_late

    last = Process(killed(script, 4))
    assert (script(last), last.lost) == ((2, True), ["count in script()"])


def test_a_position_does_not_come_back_without_its_iterator():
    def script(run):
        rows, position = iter(range(9)), 0
        for step in run.steps(6):
            while position <= step:
                row, position = next(rows), position + 1
        return row

    assert script(Process(killed(script, 4, unprotected=["the position of the iterator rows"]))) == 5


@pytest.mark.parametrize(("last", "lost"), [(3, ["total in script()"]), (4, [])])
def test_an_epochs_sum_does_not_reach_the_next_in_a_script_that_computes_its_epoch(last, lost):
    def script(run):
        while run.step < 6:
            total = 0
            for step in run.steps(run.step // 3 * 3 + 3):
                total += step
        return total

    process = Process(killed(script, last))
    assert (script(process), process.lost) == (3 + 4 + 5, lost)


def test_a_finished_loop_that_is_extended_continues_its_sum():
    def script(run, until=3):
        total = 0
        for step in run.steps(until):
            total += step
        return total

    assert script(Process(killed(script, 3)), until=5) == 10


def test_the_code_before_an_epochs_loop_sees_the_values_with_which_that_epoch_began():
    def script(run):
        length, total = 0, 0
        for epoch in run.epochs(4, 3):
            length += 8
            data = iter([length + total] * 3)
            for _ in run.steps(3 * epoch + 3):
                total += next(data)
        return length, total

    assert script(Process(killed(script, 8, killed(script, 4)))) == script(Process())


def test_a_number_from_an_epochs_end_lasts_through_two_launches(monkeypatch):
    monkeypatch.setattr(launch, "is_new", lambda: True)

    def script(run):
        best = 9
        for epoch in run.epochs(4, 3):
            list(run.steps(3 * epoch + 3))
            if epoch < best:
                best, best_epoch = epoch, epoch + 10
        return best, best_epoch

    assert script(Process(killed(script, 8, killed(script, 5)))) == (0, 10)


def test_a_sum_that_is_created_between_two_loops_comes_back_with_its_count():
    def script(run):
        count = 0
        for _ in run.steps(2) if run.step <= 2 else ():
            count = count + 1
        total, count = 0, 0
        for step in run.steps(8):
            total, count = total + step, count + 1
        return total, count

    assert script(Process(killed(script, 5))) == (27, 6)


@pytest.mark.parametrize("make", [lambda: [0] * 20, lambda: np.zeros(900), lambda: torch.zeros(9999)])
def test_a_count_does_not_come_back_without_the_long_value_that_it_describes(make):
    def script(run):
        seen, hits = 0, make()
        for step in run.steps(8):
            seen = seen + 1
            hits[step] += 1
        return sum(hits) / seen

    assert script(Process(killed(script, 5))) == 1


@pytest.mark.parametrize(("size", "count"), [(4, 8), (9999, 3)])
def test_a_count_comes_back_only_with_what_the_body_has_created_for_later_steps(size, count):
    def script(run):
        done = 0
        for _ in run.steps(8):
            if not done:
                mask = torch.ones(size)
            batch = torch.ones(9999)
            done = done + int(mask[0] * batch[0])
        return done

    assert script(Process(killed(script, 5))) == count


def test_the_sums_of_one_rank_are_named_and_not_restored_on_other_ranks():
    def script(run):
        seen = 0
        for _ in run.steps(4):
            seen = seen + 1
        return seen

    process = Process(killed(script, 3, ranks=2))
    assert (script(process), process.lost) == (1, ["seen in script()"])


def test_a_clocks_reading_and_constants_are_not_stored():
    def script(run):
        began, settings = time.monotonic(), {"rate": 0.1}
        for _ in run.steps(4):
            began = time.monotonic()
        return began, settings

    assert killed(script, 2).state == {}


def test_without_heuristics_the_variables_are_refused_or_dropped(monkeypatch):
    def script(run):
        count = 0
        for step in run.steps(4):
            count += step

    state = killed(script, 2).state
    with pytest.raises(ConfigError, match="count in script"):
        Variables().load_state_dict(state)
    monkeypatch.setenv(env.HEURISTICS, "drop")
    (variables := Variables()).load_state_dict(state)
    assert variables.lost == ["count in script()"]
