"""A loop that is cut short and run again from its last state ends with the variables of an unbroken one."""

import random
import signal
import sys
import time
from array import array
from collections import Counter, OrderedDict, defaultdict, deque
from datetime import datetime, timedelta
from enum import Enum
from pathlib import Path
from queue import Queue
from types import ModuleType
from typing import NamedTuple

import numpy as np
import pytest
import torch

from holdfast.ckpt.memory import metadata
from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.runtime.base.objects.protection import Protection
from holdfast.runtime.base.repeat import launch
from holdfast.runtime.heuristics.variables import frames, kinds, records, wrappers
from holdfast.runtime.heuristics.variables.script import ScriptVariables
from holdfast.runtime.protect.state.variables import Variables

pytestmark = pytest.mark.usefixtures("only_scripts")
PREPARED = []
SAVES = []
"""These stand for files and other effects outside the process."""


@pytest.fixture
def only_scripts(monkeypatch):
    """The functions named `script` and `epoch_of` are the whole program."""
    found = frames.script_frames
    names = ("script", "epoch_of")
    monkeypatch.setattr(frames, "script_frames", lambda: (one for one in found() if one.f_code.co_name in names))


class Killed(Exception):
    pass


class Process:
    """Has the steps of a protected loop around `model`, and is killed after the step `last`."""

    def __init__(self, earlier=None, last=None, ranks=1):
        self.model = torch.nn.Linear(1, 1)
        self.model.load_state_dict(earlier.weights if earlier else {"weight": torch.ones(1, 1), "bias": torch.ones(1)})
        self.variables = ScriptVariables(
            lambda: Protection(objects=[self.model], holders=[id(self)]), by_script=True, rank=0, ranks=ranks
        )
        self.last, self.lost, self.stops = last, [], []
        self.step, self.state = (earlier.step, earlier.state) if earlier else (0, {})
        self.variables.load_state_dict(self.state)

    def note(self, lacking):
        self.lost += lacking.values
        self.stops += lacking.state + lacking.data

    def epochs(self, count, length):
        for epoch in range(max(self.step - 1, 0) // length, count):
            self.variables.epoch_begins()
            yield epoch

    def steps(self, until):
        if self.step > until:
            self.variables.passes_over()
            return
        self.note(self.variables.loop_begins(self.step, until, None))
        if self.step:
            self.note(self.variables.continues_after(self.step, until))
        while self.step < until:
            yield self.step
            self.note(self.variables.first_step_ends(is_committing=True, has_equal_data=False))
            self.step += 1
            coded, tensors = metadata.encode(self.variables.state_dict(), is_tensor=torch.is_tensor)
            self.state = metadata.decode(coded, [tensor.clone() for _, tensor in tensors], expand=False)
            self.weights = {name: tensor.clone() for name, tensor in self.model.state_dict().items()}
            if self.step == self.last:
                raise Killed

    def __call__(self, script, **arguments):
        try:
            return script(self, **arguments)
        finally:
            self.variables.close()


def killed(script, last, earlier=None, **options):
    process = Process(earlier, last, **options)
    with pytest.raises(Killed):
        process(script)
    return process


def assert_comes_back(script, *kills):
    earlier = None
    for last in kills:
        earlier = killed(script, last, earlier)
    process = Process(earlier)
    assert (process(script), process.lost, process.stops) == (Process()(script), [], [])


class Meter:
    def __init__(self):
        self.total = 0

    def __repr__(self):
        return f"Meter({self.total})"


class Log(list):
    def __repr__(self):
        return f"Log({list(self)}, {vars(self)})"


def metered(value, step):
    value["loss"].total += step
    return value


KINDS = {
    "sum": (lambda: 0.0, lambda value, step: value + step / 3),
    "late number": (lambda: None, lambda value, step: step if value is None else value),
    "back to its first value": (lambda: 0, lambda value, step: (value + 1) % 4),
    "number to tensor": (lambda: 0, lambda value, step: value + torch.tensor(step)),
    "strided array": (lambda: np.zeros(4)[::2], lambda value, step: np.add(value, step, out=value)),
    "new array": (lambda: np.zeros(2, np.uint16), lambda value, step: (value + step).T),
    "array of objects": (lambda: np.empty(9, object), lambda value, step: value.put(step, {"at": step}) or value),
    "path": (lambda: None, lambda value, step: Path(f"{value}/{step}")),
    "dated log": (list, lambda value, step: [*value, {"at": datetime(2020, 1, step + 1), "took": timedelta(step)}]),
    "settings": (list, lambda value, step: [*value, range(step), slice(step), torch.half, torch.device("cpu")]),
    "bytes": (bytearray, lambda value, step: value.append(step) or value),
    "typed array": (lambda: array("d"), lambda value, step: value.append(step / 3) or value),
    "function": (lambda: killed, lambda value, step: metered if step == 1 else value),
    "torch's functions": (
        list,
        lambda value, step: [*value, torch.relu, torch.nn.functional.silu],
    ),
    "order": (lambda: OrderedDict(a=1, b=2, c=3), lambda value, step: value.move_to_end("ab"[step > 0]) or value),
    "list with an attribute": (Log, lambda value, step: value.append(step) or vars(value).update(last=step) or value),
    "new list of a subclass": (lambda: None, lambda value, step: Log([*(value or ()), step])),
    "long list": (list, lambda value, step: value.extend(range(900)) or value),
    "long list of tensors": (list, lambda value, step: value.extend(torch.arange(9.0) + step) or value),
    "shuffled data": (lambda: list(range(5000)), lambda value, step: random.Random(step).shuffle(value) or value),
    "window": (lambda: deque(maxlen=6), lambda value, step: value.append(step) or value),
    "counts": (Counter, lambda value, step: value.update([step % 2]) or value),
    "shrinking dict": (lambda: dict.fromkeys(range(9)), lambda value, step: value.pop(step) or value),
    "logs by name": (lambda: defaultdict(list), lambda value, step: value["loss"].append(step) or value),
    "meters by name": (lambda: defaultdict(Meter), metered),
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

    assert_comes_back(script, 4, 6)


def test_shared_and_swapped_values_stay_so_and_a_number_from_the_body_comes_back():
    def script(run):
        history = {"loss": []}
        losses = history["loss"]
        front, back = Meter(), Meter()
        both = [front, back]
        best = 9
        for step in run.steps(6):
            losses.append(step)
            front.total += step
            front, back = back, front
            if abs(step - 1) < best:
                best, best_step = abs(step - 1), step
        return history, best_step, repr(both), front is both[0]

    assert_comes_back(script, 3)


def test_a_new_launch_keeps_the_settings_of_an_edited_script():
    def script(run, limit=1):
        settings = {"limit": limit, "count": 0}
        for _ in run.steps(4):
            settings["count"] += 1
        return limit, settings

    assert Process(killed(script, 2))(script, limit=5) == (5, {"limit": 5, "count": 4})


@pytest.mark.parametrize(("is_interrupted", "last_epoch"), [(True, 1), (False, 3)])
def test_a_new_launch_acts_on_a_flag_to_stop_only_after_an_interruption(is_interrupted, last_epoch, monkeypatch):
    def script(run):
        stop = False
        for epoch in run.epochs(4, 3):
            for step in run.steps(3 * epoch + 3):
                stop |= step == 3
                run.variables.examine(is_interrupted=is_interrupted and step == 4)
            if stop:
                break
        return epoch

    earlier = killed(script, 5)
    monkeypatch.setattr(launch, "is_new", lambda: True)
    assert Process(earlier)(script) == last_epoch


def test_a_growing_number_is_no_clock_reading_on_a_host_that_has_just_started(monkeypatch):
    monkeypatch.setattr(records, "_CLOCKS", (lambda: 100.0,))
    monkeypatch.setattr(records, "_created_s", lambda: time.time() - 20)

    def script(run):
        total = 0.5
        for step in run.steps(6):
            total += step
        return total

    assert_comes_back(script, 3)


@pytest.mark.parametrize(
    ("make", "stops"),
    [
        (lambda: iter(list(range(9))), True),
        (lambda: (number / 2 for number in range(9)), True),
        (lambda: (torch.ones(1) for _ in range(9)), False),
    ],
)
def test_an_equal_batch_excuses_only_an_iterator_without_a_position(make, stops):
    def script(run):
        source = make()
        for _ in run.steps(4):
            next(source)
            run.note(run.variables.first_step_ends(is_committing=False, has_equal_data=True))

    process = Process(killed(script, 2))
    process(script)
    assert bool(process.stops) == stops


def test_a_block_that_has_saved_a_file_does_not_run_again(tmp_path):
    def script(run):
        saved = False
        for step in run.steps(6):
            if step >= 1 and not saved:
                torch.save(step, tmp_path / "rewind.pt")
                saved = True
        return torch.load(tmp_path / "rewind.pt")

    assert_comes_back(script, 3)


def export(path, step):
    path.write_text(str(step))


def test_a_block_whose_function_has_written_a_file_does_not_run_again(tmp_path):
    def script(run):
        is_done = False
        for step in run.steps(6):
            if step >= 1 and not is_done:
                export(tmp_path / "early", step)
                is_done = True
        return (tmp_path / "early").read_text()

    assert_comes_back(script, 3)


def test_a_flag_comes_back_if_its_block_has_changed_state_and_otherwise_the_block_runs_again():
    def script(run):
        is_scaled = is_counted = is_prepared = has_hook = False
        count = 0
        for step in run.steps(6):
            if step >= 1 and not is_scaled:
                run.model.weight.data.mul_(2)
                is_scaled = True
            if not is_counted:
                is_counted = True
                count += 1
            if not is_prepared:
                PREPARED.append(step)
                is_prepared = True
            if step >= 2 and not has_hook:
                run.model.register_forward_hook(lambda module, inputs, output: output + 1)
                has_hook = True
        return run.model(torch.ones(1)).item(), count

    PREPARED.clear()
    assert_comes_back(script, 4)
    assert PREPARED == [0, 4, 0]


def test_a_block_that_must_run_again_but_also_changes_weights_stops_the_job():
    def script(run):
        is_done = False
        for _ in run.steps(6):
            if not is_done:
                run.model.weight.data.mul_(2)
                run.model.register_forward_hook(lambda module, inputs, output: output + 1)
                is_done = True

    process = Process(killed(script, 4))
    process(script)
    assert process.stops == ["the flag is_done, whose code must run again but also changes restored state"]


def test_a_new_launch_decides_again_when_to_stop(monkeypatch):
    monkeypatch.setattr(launch, "is_new", lambda: True)

    def script(run):
        is_late = False
        state = {"signal": None}

        def on_signal(number, frame):
            state["signal"] = number

        before = signal.signal(signal.SIGUSR1, on_signal)
        try:
            for step in run.steps(6):
                if is_late or state["signal"] == 7:
                    break
                if step == 1:
                    is_late = True
                    on_signal(7, None)
        finally:
            signal.signal(signal.SIGUSR1, before)
        return run.step

    assert Process(killed(script, 2))(script) == 6


@pytest.mark.parametrize(("seeks", "stops"), [(False, ["the position of the iterator rows in script()"]), (True, [])])
def test_an_iterator_that_starts_over_stops_the_job(seeks, stops):
    def script(run):
        rows = iter(range(run.step * seeks, 9))
        for _ in run.steps(6):
            next(rows)

    process = Process(killed(script, 4))
    process(script)
    assert process.stops == stops


def test_a_resource_is_left_alone_and_so_is_the_flag_that_stands_for_it(tmp_path):
    class Log:
        is_open = False
        file = None
        rows = 0

    def script(run):
        log = Log()
        for _ in run.steps(6):
            if not log.is_open:
                log.file, log.is_open = (tmp_path / "log").open("a"), True
            log.rows += log.file.write("x")
        log.file.close()
        return log.rows

    earlier = killed(script, 4)
    process = Process(earlier)
    assert (process(script), process.lost, process.stops) == (6, ["log.file in script()"], [])


@pytest.mark.parametrize("last", [3, 4])
def test_an_epochs_sum_does_not_reach_the_next_in_a_script_that_computes_its_epoch(last):
    def script(run):
        steps = 0
        while run.step < 6:
            total = 0
            for step in run.steps(run.step // 3 * 3 + 3):
                total += step
                steps += 1
        return total, steps

    assert_comes_back(script, last)


def test_the_code_after_a_loop_that_is_passed_over_sees_the_best_score():
    def script(run):
        best, epoch = 9.0, 0
        while epoch < 4:
            for _ in run.steps(2 * epoch + 2):
                pass
            if (score := abs(run.step - 2) / 2) < best:
                best = score
                SAVES.append(run.step)
            epoch += 1
        return best, epoch

    SAVES.clear()
    assert Process(killed(script, 5))(script) == (0, 4)
    assert SAVES == [2]


def test_a_finished_loop_that_is_extended_continues_its_sum():
    def script(run, until=3):
        total = 0
        for step in run.steps(until):
            total += step
        return total

    assert Process(killed(script, 3))(script, until=5) == 10


@pytest.mark.parametrize("kills", [(4, 8), (3, 6), (7,)])
def test_the_code_before_an_epochs_batches_sees_the_values_with_which_that_epoch_began(kills):
    def epoch_of(run, epoch, data, log):
        meter = Meter()
        for step in run.steps(3 * epoch + 3):
            meter.total += data[step % 3]
        log.append(meter.total)
        return meter.total

    def script(run):
        length, total, log = 0, 0, []
        order, generator = list(range(200)), random.Random(0)
        for epoch in run.epochs(4, 3):
            length += 8
            generator.shuffle(order)
            total += epoch_of(run, epoch, [length + total + index for index in order[:3]], log)
        return length, total, log

    assert_comes_back(script, *kills)


def test_what_an_epoch_begins_by_copying_from_the_weights_comes_back():
    def script(run):
        for epoch in run.epochs(3, 3):
            before = {name: tensor.clone() for name, tensor in run.model.state_dict().items()}
            norm = run.model.weight.norm().item()
            for _ in run.steps(3 * epoch + 3):
                run.model.weight.data.add_(1)
            run.model.weight.data.lerp_(before["weight"], 1 / (1 + norm))
        return run.model.weight.item()

    assert_comes_back(script, 5, 8)


def test_on_other_ranks_a_score_comes_back_but_not_what_each_rank_sets_up_for_itself():
    def script(run, rank=0):
        best, offset, generator = 9.0, 100 * rank, random.Random(rank)
        for step in run.steps(4):
            best, offset = min(best, step), offset + 1
            generator.random()
        return best, offset, generator.random()

    own = random.Random(1)
    own.random()
    assert Process(killed(script, 3, ranks=2))(script, rank=1) == (0, 101, own.random())


def test_clocks_constants_and_temporaries_are_not_stored():
    def script(run):
        began, settings, batch = time.monotonic(), {"rate": 0.1}, None
        for _ in run.steps(9):
            began = time.monotonic()
            batch = torch.ones(3)
            output = batch.repeat(1 << 17)
        return began, settings, output

    assert killed(script, 8).state == {}


def test_a_large_value_that_the_next_step_reads_comes_back():
    def script(run):
        for step in run.steps(9):
            average = torch.ones(1 << 19) if step == 0 else average / 2  # noqa: F821
        return average[0].item()

    assert_comes_back(script, 7)


def test_a_variable_that_only_an_exception_handler_reads_comes_back():
    def script(run):
        last_good = 0
        for step in run.steps(6):
            try:
                if step == 1:
                    last_good = step
                if step == 5:
                    raise FloatingPointError
            except FloatingPointError:
                return last_good

    assert_comes_back(script, 3)


def test_the_variables_of_a_generator_around_the_loop_come_back():
    def epoch_of(run):
        total = 0
        for step in run.steps(6):
            total += step
            yield total

    def script(run):
        totals = []
        for total in epoch_of(run):
            totals += [total]
        return totals

    assert_comes_back(script, 3)


def test_an_enumeration_of_the_steps_continues_unless_it_starts_at_their_number():
    def script(run):
        for pair in enumerate(run.steps(6), 1):
            last = pair
        return last

    def starting_there(run):
        return [(number, step) for number, step in enumerate(run.steps(6), run.step)][-1]

    assert_comes_back(script, 3)
    assert Process(killed(script, 1))(starting_there) == (5, 5)


@pytest.mark.parametrize("is_sliced", [False, True])
def test_a_sequence_that_is_zipped_with_the_steps_continues(is_sliced):
    def script(run):
        seen = []
        letters = "abcdef"[run.step if is_sliced else 0 :]
        for row in enumerate(zip(run.steps(6), letters, np.arange(6), strict=True)):
            seen.append(repr(row))
        return seen

    assert_comes_back(script, 2, 4)


@pytest.mark.parametrize(("before", "after"), [("abcdef", ""), ("", "abcdefgh")])
def test_a_job_stops_if_the_position_of_a_zipped_sequence_cannot_be_restored(before, after):
    def script(run):
        arguments = (before, run.steps(6)) if before else (run.steps(6), after)
        for _ in zip(*arguments, strict=False):
            pass

    process = Process(killed(script, 3))
    process(script)
    assert process.stops == [wrappers.ZIPPED]


@pytest.mark.parametrize("collector", ["list()", "sum()", "a comprehension", "discarded", "next"])
def test_a_job_stops_rather_than_lose_the_items_that_a_call_has_collected(collector):
    def epoch_of(run):
        yield from run.steps(6)

    def script(run):
        steps = epoch_of(run)
        match collector:
            case "list()":
                return list(steps)
            case "sum()":
                return sum(steps)
            case "a comprehension":
                return [2 * step for step in steps if step]
            case "discarded":
                list(steps)
        while max(next(steps, -1), -1) >= 0:
            pass
        return None

    process = Process(killed(script, 3))
    process(script)
    assert process.stops == ([] if collector in ("discarded", "next") else [wrappers.COLLECTED.format(collector)])


def test_two_variables_share_a_value_again():
    def script(run):
        history, current = {}, None
        for step in run.steps(6):
            if step == 1:
                current = history["phase"] = []
            if current is not None:
                current.append(step)
        return history

    assert_comes_back(script, 3)


class Phase(Enum):
    WARM = 1


class Score(NamedTuple):
    step: int
    phase: Phase


def count_call():
    count_call.calls = getattr(count_call, "calls", 0) + 1


def test_named_tuples_enums_and_the_attributes_of_a_function_come_back():
    def script(run, count=count_call):
        vars(count).clear()
        scores = []
        for step in run.steps(6):
            scores.append(Score(step, Phase.WARM))
            count()
        return repr(scores), count.calls

    assert_comes_back(script, 3)


def test_a_signal_handler_keeps_no_variable_from_coming_back_by_saving_it():
    def script(run):
        def on_signal(*_):
            checkpoint = {}
            checkpoint["best"] = best

        best = 0
        earlier = signal.signal(signal.SIGUSR2, on_signal)
        try:
            for step in run.steps(6):
                best += step
        finally:
            signal.signal(signal.SIGUSR2, earlier)
        return best

    assert_comes_back(script, 3)


def test_a_replaced_layer_and_results_that_cannot_be_rebuilt_stop_the_job():
    def script(run):
        run.model.add_module("activation", torch.nn.Tanh())
        rows, handles = [], []
        for step in run.steps(4):
            rows.append((step / 2, object()))
            handles.append((step, object()))
            if step == 0:
                run.model.activation = torch.nn.ReLU()

    process = Process(killed(script, 2))
    process(script)
    assert process.lost == ["handles in script()"]
    assert process.stops == ["rows in script()", "the layer activation (ReLU) of module 0"]


def test_a_value_with_too_many_parts_stops_the_job():
    def script(run):
        transitions = []
        for _ in run.steps(4):
            transitions += [(np.zeros(1),)] * 20_000

    process = Process(killed(script, 2))
    process(script)
    assert process.stops == ["transitions in script()"]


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


def test_a_submodule_that_a_step_imports_is_not_lost(monkeypatch):
    def script(process):
        package = ModuleType("lazy_package")
        package.__file__ = __file__
        package.calls = 0
        monkeypatch.setitem(sys.modules, package.__name__, package)
        for step in process.steps(4):
            package.calls += 1
            if not step:
                package.losses = ModuleType("lazy_package.losses")
        return package.calls

    assert_comes_back(script, 2)


class Pool(torch.utils.data.Dataset):
    def __init__(self):
        self.samples = [0]

    def __getitem__(self, index):
        return self.load(index)

    def load(self, index):
        return self.samples[index]

    def add(self, sample):
        self.samples.append(sample)


class CachingPool(Pool):
    def load(self, index):
        self.samples[index] = index


@pytest.mark.parametrize("has_threads", [False, True])
def test_a_dataset_that_the_loop_fills_comes_back_and_so_does_a_queue_without_threads(monkeypatch, has_threads):
    def script(process):
        pool = Pool()
        recent = Queue()
        for step in process.steps(5):
            pool.add(step)
            recent.put(step)
        return pool.samples, list(recent.queue)

    monkeypatch.setattr(kinds.code, "mentions", lambda pattern: has_threads)
    monkeypatch.setattr(kinds, "_of_type", kinds._of_type.__wrapped__)
    assert Process(killed(script, 3))(script) == ([0, 0, 1, 2, 3, 4], [3, 4] if has_threads else [0, 1, 2, 3, 4])
    assert kinds.classify(CachingPool()) is kinds.Kind.OPAQUE
