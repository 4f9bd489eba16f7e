"""What changes in a dataset comes back together or not at all, and a batch that differs names where it came from."""

import io
import random
import traceback
from collections import defaultdict
from functools import partial
from itertools import chain, repeat
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, RandomSampler
from torch.utils.data._utils import fetch

from holdfast.ckpt.memory import metadata
from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.messages.fingerprint import INDICES, SAMPLES, likely_cause
from holdfast.runtime.base.device.backend import device_of
from holdfast.runtime.base.snapshot.fingerprints import sample_batch
from holdfast.runtime.heuristics.attributes.datasets import reads
from holdfast.runtime.protect.data.epoch_loader import Epochs
from holdfast.runtime.protect.data.loader import END, Batches
from holdfast.runtime.protect.frameworks.framework_state import held_by

from support import dataset_habits as habits
from support.data_loops import Process, unprotected
from support.loader_recipes import Cursor, Graph, Noise, Recipe, Reshuffling, Resuming, ResumingAtOnce, Rows
from support.variants import long_except


def restarted(make, change, batch_size=1):
    """Return the dataset of a process that resumes after `change`, and its doubt."""
    batches = Batches(DataLoader(dataset := make()))
    next(batches)
    change(dataset)
    next(batches)
    again = Batches(DataLoader(dataset := make(), batch_size))
    coded, tensors = metadata.encode(batches.state_dict(), is_tensor=torch.is_tensor)
    again.load_state_dict(metadata.decode(coded, [tensor for _, tensor in tensors]))
    next(again)
    return dataset, again.exact


def rows(**attributes):
    dataset = Rows()
    vars(dataset).update(attributes)
    return dataset


def test_samples_that_never_change_are_not_stored():
    batches = Batches(DataLoader(rows(table=np.zeros(10_000), names=["name"] * 100_000, labels=torch.ones(9))))
    for _ in range(30):
        next(batches)
    assert batches.state_dict()["path"]["now"] == {}


def test_a_large_value_is_restored_in_place_if_it_was_never_assigned():
    arrays = []

    def make():
        arrays.append(np.arange(200_000))
        return rows(order=arrays[-1], names=list(range(50_000)))

    def change(dataset):
        np.random.default_rng(0).shuffle(dataset.order)
        dataset.names.reverse()

    dataset, doubt = restarted(make, change)
    assert dataset.order is arrays[1]
    assert np.array_equal(*arrays)
    assert (dataset.names[0], doubt) == (49_999, "")


def test_an_assigned_value_does_not_overwrite_the_one_that_it_began_as():
    def make():
        base = np.arange(4)
        return rows(base=base, order=base)

    dataset, _ = restarted(make, lambda dataset: setattr(dataset, "order", dataset.base[::-1].copy()))
    assert (dataset.base.tolist(), dataset.order.tolist()) == ([0, 1, 2, 3], [3, 2, 1, 0])


def test_a_dictionary_keeps_its_class_and_a_deleted_attribute_stays_deleted():
    def change(dataset):
        dataset.counts["seen"] += 1
        del dataset.warming_up

    dataset, _ = restarted(lambda: rows(counts=defaultdict(int), warming_up=True), change)
    assert (dataset.counts["seen"], dataset.counts["other"]) == (1, 0)
    assert not hasattr(dataset, "warming_up")


@pytest.mark.parametrize(("has_flag", "named"), [(False, ""), (True, "Rows.is_open")])
def test_a_flag_does_not_come_back_without_its_file(tmp_path, has_flag, named):
    with (tmp_path / "rows").open("w") as file:

        def change(dataset):
            dataset.file = file
            dataset.is_open = has_flag
            dataset.generator.random()

        dataset, doubt = restarted(lambda: rows(file=None, is_open=False, generator=random.Random(0)), change)
    assert (dataset.file, dataset.is_open) == (None, False)
    assert dataset.generator.getstate() != random.Random(0).getstate()
    assert doubt.removeprefix("no snapshot has ").partition(",")[0] == named


def test_a_cache_that_the_first_read_resets_is_not_named_but_a_function_that_the_script_sets_is():
    class Views(Rows):
        def __init__(self):
            super().__init__()
            self.views = {}
            self.made_with = None

        def __getitem__(self, index):
            if self.made_with is not rows:
                self.views = {"column": Graph(1)}
                self.made_with = rows
            return super().__getitem__(index)

    assert restarted(Views, lambda dataset: None)[1] == ""
    assert "Views.augment" in restarted(Views, lambda dataset: setattr(dataset, "augment", rows))[1]


def test_an_object_among_many_numbers_is_named():
    def change(dataset):
        dataset.items = [0, Graph(1), *range(500)]

    dataset, doubt = restarted(lambda: rows(items=[]), change)
    assert dataset.items == []
    assert "Rows.items" in doubt


def test_the_cursor_of_another_batch_size_is_named_and_not_restored():
    dataset, doubt = restarted(Cursor, lambda dataset: None, batch_size=2)
    assert dataset.reads == 2
    assert "Cursor.reads" in doubt


def test_a_generator_among_the_arguments_of_a_collator_is_restored():
    def make():
        collator = partial(lambda samples, own: own.random(), own=random.Random(0))
        return Batches(DataLoader(range(9), collate_fn=collator))

    batches = make()
    next(batches)
    again = make()
    again.load_state_dict(batches.state_dict())
    assert next(again) == next(batches)


def test_the_batch_that_is_used_next_is_reported_although_later_ones_are_read():
    epochs = Epochs(DataLoader(Cursor(), sampler=Reshuffling()), lambda: None)
    noted = []
    epochs.on_batch = noted.append
    given = iter(epochs.loader)
    batches = [next(given) for _ in range(3)]
    epochs.used = 1
    epochs.report_next_batch()
    assert noted[-1].batch is batches[1]
    assert (noted[-1].dataset, list(noted[-1].indices)) == ("Cursor", ["Reshuffling"])
    assert noted[-1].indices != noted[0].indices


def test_a_batch_that_is_an_object_is_compared_by_its_tensors():
    device = device_of([torch.zeros(1)])
    digests = [sample_batch("batch", Graph(torch.tensor([value])), device)() for value in (1, 1, 2)]
    assert digests[0] == digests[1] != digests[2]


def test_a_difference_names_the_sampler_or_else_the_dataset():
    assert likely_cause(["batch", f"{SAMPLES}Rows", f"{INDICES}Queue"]).startswith("Queue returned other indices")
    assert likely_cause(["batch", f"{SAMPLES}Rows"]).startswith("Rows returned other data")


def test_an_attribute_that_is_lost_with_a_mapped_file_gets_a_warning_before_any_failure(tmp_path, capfd):
    def change(dataset):
        dataset.mapped = np.memmap(tmp_path / "rows", np.uint8, "w+", shape=8)
        dataset.level = 2

    _, doubt = restarted(lambda: rows(mapped=None, level=1), change)
    assert doubt.startswith("no snapshot has Rows.level, which")
    assert capfd.readouterr().err.count("a restart will not restore Rows.level, Rows.mapped") == 1


def stored_bytes(batches):
    coded, tensors = metadata.encode(batches.state_dict()["path"], is_tensor=torch.is_tensor)
    return len(repr(coded)) + sum(tensor.nbytes for _, tensor in tensors)


@pytest.mark.parametrize("size", [100_000, 40_000_000])
def test_lazily_loaded_data_is_loaded_again_and_the_cursor_beside_it_is_restored(size, capfd):
    class Lazy(Cursor):
        table = None

        def __getitem__(self, index):
            if self.table is None:
                self.table = np.full(size, content, np.uint8)
            return super().__getitem__(index), self.table[index]

    content = 1
    batches = Batches(DataLoader(Lazy()))
    for _ in range(3):
        next(batches)
    assert stored_bytes(batches) < 2000
    content = 2
    again = Batches(DataLoader(Lazy()))
    again.load_state_dict(batches.state_dict())
    assert (list(map(int, next(again))), again.exact, capfd.readouterr().err) == ([403, 2], "", "")


def test_a_cache_of_objects_is_rebuilt_without_a_warning(capfd):
    class Caching(Rows):
        def __init__(self):
            self.graphs = {}

        def __getitem__(self, index):
            return self.graphs.setdefault(index, Graph(index)).nodes

    dataset, doubt = restarted(Caching, lambda dataset: None)
    assert (list(dataset.graphs), doubt, capfd.readouterr().err) == ([0, 1, 2], "", "")


def test_a_repeated_read_that_fills_an_attribute_differently_is_reported():
    batches = Batches(DataLoader(habits.dataset_with([habits.LazyLoad], 1)))
    next(batches)
    again = Batches(DataLoader(habits.dataset_with([habits.LazyLoad], 2)))
    doubts = []
    again.on_doubt = doubts.append
    again.load_state_dict(batches.state_dict())
    next(again)
    assert doubts == ["reading has filled Samples.rows with other values than before"]


def test_a_new_loader_in_each_epoch_keeps_caches_and_settings_apart_from_progress():
    kinds = [habits.LazyLoad, habits.Memo, habits.SharedSettings]
    dataset = habits.dataset_with(kinds, 1)
    batches = Batches(DataLoader(dataset))
    while batches.within() is not END:
        pass
    dataset.after_epoch()
    batches = batches.continued_by(DataLoader(dataset), 1)
    batches.begin(1)
    next(batches)
    again = Batches(DataLoader(habits.dataset_with(kinds, 2), collate_fn=list))
    again.load_state_dict(batches.state_dict())
    expected = habits.dataset_with(kinds, 2)
    expected.after_epoch()
    assert next(again) == [expected[1]]


class Counting(Cursor):
    def state_dict(self):
        return {"reads": self.reads}

    def load_state_dict(self, state):
        self.reads = state["reads"]


@pytest.mark.parametrize("heuristics", ["on", "off"])
@pytest.mark.parametrize("size", [1, 100_000])
def test_an_object_with_a_state_dict_is_restored_by_it_alone(size, heuristics, monkeypatch):
    class Declaring(Counting):
        def __init__(self):
            super().__init__()
            self.epoch = self.level = 0
            self.transform = Noise()

        def set_epoch(self, epoch):
            pass

        def state_dict(self):
            return {"reads": self.reads, "order": list(range(size))}

        def load_state_dict(self, state):
            assert state["order"] == list(range(size))
            self.reads = state["reads"]

    def change(dataset):
        dataset.epoch = dataset.level = 5
        dataset.transform(0)

    monkeypatch.setenv(env.HEURISTICS, heuristics)
    dataset, doubt = restarted(Declaring, change)
    assert (dataset.reads, dataset.epoch, dataset.level, doubt) == (3, 0, 0, "")
    assert dataset.transform(0) == Noise()(0)


def test_a_dataset_that_seeks_its_file_continues_with_the_next_row():
    class Lines(Rows):
        def __init__(self):
            self.file = io.StringIO("\n".join(map(str, range(100))))
            self.offset = 0

        def __getitem__(self, index):
            row = int(self.file.readline())
            self.offset = self.file.tell()
            return row

        def state_dict(self):
            return {"offset": self.offset}

        def load_state_dict(self, state):
            self.offset = self.file.seek(state["offset"])

    assert_resumes(lambda: DataLoader(Lines(), collate_fn=list))


def test_a_declared_state_may_hold_objects():
    class Noisy(Rows):
        def __init__(self):
            self.noise = Noise()

        def __getitem__(self, index):
            return self.noise(index)

        def state_dict(self):
            return {"noise": self.noise, "rates": [0.5] * 300, "keys": [1 << 70] * 300}

        def load_state_dict(self, state):
            assert (state["rates"], state["keys"]) == ([0.5] * 300, [1 << 70] * 300)
            self.noise = state["noise"]

    assert_resumes(lambda: DataLoader(Noisy(), collate_fn=list))


def assert_resumes(make, steps=15, change=lambda dataset: None):
    """Restart twice. `change` is applied to the dataset before the eleventh batch."""

    def read(loader, batches, numbers):
        for number in numbers:
            if number == 10:
                change(loader.dataset)
            yield next(batches)

    torch.manual_seed(0)
    plain = make()
    expected = list(read(plain, chain.from_iterable(repeat(plain)), range(3 * steps)))
    torch.manual_seed(0)
    state = None
    for first in range(0, 3 * steps, steps):
        batches = Batches(loader := make())
        if state is not None:
            batches.load_state_dict(state)
        assert list(read(loader, batches, range(first, first + steps))) == expected[first : first + steps]
        state = batches.state_dict()
        batches.close()


def losses_of(make, steps):
    """What a process that resumes after so many batches knows to be lost."""
    batches = Batches(make())
    for _ in range(steps):
        next(batches)
    again = Batches(make())
    losses = []
    again.on_loss = losses.append
    again.load_state_dict(batches.state_dict())
    next(again)
    batches.close()
    again.close()
    return losses


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.job)])
def test_a_dataset_that_drops_its_used_samples_is_known_to_have_lost_its_position(workers):
    class Skipping(Counting):
        start = 0

        def __len__(self):
            return 12 - self.start

        def load_state_dict(self, state):
            self.start = self.reads = state["reads"]

    losses = losses_of(lambda: DataLoader(Skipping(), num_workers=workers), 3)
    assert "load_state_dict() has changed the length of" in losses[0]


def labelled(labels, *, draws=False):
    """A loader whose dataset caches its labels, counts its reads, and relies on the cache from the second epoch on."""

    class Labelled(Cursor):
        def __init__(self):
            super().__init__()
            self.labels = {}

        def __len__(self):
            return 40

        def __getitem__(self, index):
            self.reads += 1
            if self.reads <= len(self):
                self.labels[index] = labels(index)
            return self.labels[index], self.reads, draws and random.random() < 2

    return DataLoader(Labelled(), collate_fn=list)


@pytest.mark.parametrize("kind", [float, int, str])
@pytest.mark.parametrize("draws", [False, True])
@pytest.mark.parametrize("steps", [5, 30, 50])
def test_a_cache_is_rebuilt_from_the_corrected_labels_and_the_cursor_beside_it_is_restored(kind, draws, steps):
    def corrected(index):
        return kind(-1 if index in (2, 25) else index)

    batches = Batches(labelled(kind, draws=draws))
    for _ in range(steps):
        next(batches)
    again = Batches(labelled(corrected, draws=draws))
    again.on_loss = pytest.fail
    again.load_state_dict(batches.state_dict())
    expected = [[(corrected(step % 40), step + 1, draws)] for step in range(steps, steps + 40)]
    assert [next(again) for _ in range(40)] == expected


def test_a_cache_of_random_numbers_is_known_to_be_lost():
    make = partial(labelled, lambda index: random.random())
    assert losses_of(make, 5) == []
    assert "Labelled.labels holds random numbers" in losses_of(make, 30)[0]


def test_a_cursor_but_no_switch_comes_back_beside_a_cache_that_takes_too_long_to_rebuild(monkeypatch, capfd):
    monkeypatch.setattr(reads, "REBUILD_BYTES_MAX", 20)
    batches = Batches(loader := labelled(float))
    loader.dataset.use_cache = True
    for _ in range(30):
        next(batches)
    assert "Labelled.use_cache, so a failure will stop the job if" in capfd.readouterr().err
    again = Batches(loader := labelled(float))
    again.load_state_dict(batches.state_dict())
    assert [title.rpartition(".")[2] for title in again.doubt.lost] == ["use_cache"]
    assert next(again) == [(30.0, 31, False)]
    assert not hasattr(loader.dataset, "use_cache")


@pytest.mark.parametrize(
    ("first", "assigned", "at_restart", "known"),
    [
        (repeat(1), None, repeat(1), ["helper"]),
        (abs, round, abs, ["helper"]),
        (abs, round, round, []),
        (partial(max, 1), partial(max, 2), partial(max, 1), ["helper"]),
        (torch.nn.Upsample((4, 4)), torch.nn.Upsample((4, 8)), torch.nn.Upsample((4, 4)), ["helper"]),
        (torch.nn.Upsample((4, 4)), torch.nn.Upsample((4, 8)), torch.nn.Upsample((4, 8)), []),
    ],
)
def test_an_iterator_and_an_object_that_only_the_earlier_process_assigned_are_known_losses(
    first, assigned, at_restart, known
):
    batches = Batches(DataLoader(dataset := rows(helper=first)))
    next(batches)
    dataset.helper = assigned or first
    next(batches)
    again = Batches(DataLoader(rows(helper=at_restart)))
    again.load_state_dict(batches.state_dict())
    assert [title.rpartition(".")[2] for title in again.doubt.known] == known


def test_a_framework_does_not_store_the_state_of_a_dataset_that_the_position_has():
    trainer = Graph(Counting())
    trainer.replayed = Counting()
    batches = Batches(DataLoader(trainer.nodes))
    next(batches)
    assert list(held_by(lambda: {"trainer": trainer}, ())["held"].state_dict()) == ["trainer replayed"]


@pytest.mark.parametrize("length", [20, 20_000])
def test_a_state_dict_restores_an_order_that_each_process_draws_for_itself(length):
    class Unseeded(Cursor):
        def __init__(self):
            super().__init__()
            self.order = random.SystemRandom().sample(range(10**6), length)

        def __getitem__(self, index):
            return super().__getitem__(index), self.order[index]

        def state_dict(self):
            return {"order": self.order, "reads": self.reads}

        def load_state_dict(self, state):
            vars(self).update(state)

    batches = Batches(DataLoader(Unseeded(), collate_fn=list))
    for _ in range(7):
        next(batches)
        state = batches.state_dict()
    again = Batches(DataLoader(Unseeded(), collate_fn=list))
    again.load_state_dict(state)
    assert next(again) == next(batches)


def test_a_large_state_whose_changes_no_attribute_shows_is_read_for_each_snapshot():
    class Hiding(Rows):
        def __init__(self):
            self.order = list(range(20_000))
            served = []
            self.served = lambda: served

        def __getitem__(self, index):
            self.served().append(index)
            return len(self.served())

        def state_dict(self):
            return {"order": self.order, "served": self.served()}

        def load_state_dict(self, state):
            self.served()[:] = state["served"]

    batches = Batches(DataLoader(Hiding(), collate_fn=list))
    for _ in range(4):
        next(batches)
        state = batches.state_dict()
    again = Batches(DataLoader(Hiding(), collate_fn=list))
    again.load_state_dict(state)
    assert next(again) == next(batches) == [5]


class Curriculum(Rows):
    """It loads a table for each level, and leaves that out of its state."""

    def __init__(self):
        self.level = 0
        self.loaded = None
        tables = {}
        self.tables = lambda: tables

    def __getitem__(self, index):
        if self.loaded != self.level:
            self.tables()[self.level] = list(range(self.level, 100))
            self.loaded = self.level
        return self.tables()[self.level][index]

    def state_dict(self):
        return {"level": self.level}

    def load_state_dict(self, state):
        self.level = state["level"]


def test_a_note_of_what_is_loaded_stays_behind_if_the_state_dict_omits_it():
    assert_resumes(
        lambda: DataLoader(Curriculum(), collate_fn=list), change=lambda dataset: setattr(dataset, "level", 1)
    )


def test_a_declared_state_comes_back_with_another_batch_size():
    dataset, _ = restarted(Curriculum, lambda dataset: setattr(dataset, "level", 3), batch_size=2)
    assert dataset.level == 3


def test_a_large_state_with_the_statistics_of_a_module_is_read_for_each_snapshot():
    class Normalized(Rows):
        def __init__(self):
            self.order = list(range(20_000))
            self.cursor = 0
            self.norm = torch.nn.BatchNorm1d(1, affine=False)

        def __getitem__(self, index):
            self.cursor += 1
            self.norm(torch.tensor([[index], [self.cursor]]).float())
            return float(self.norm.running_mean)

        def state_dict(self):
            return {"order": self.order, "cursor": self.cursor, "norm": dict(self.norm.state_dict())}

        def load_state_dict(self, state):
            self.cursor = state["cursor"]
            self.norm.load_state_dict(state["norm"])

    assert_resumes(lambda: DataLoader(Normalized(), collate_fn=list), steps=7)


def test_a_state_dict_is_not_called_in_a_step_without_a_snapshot(monkeypatch):
    batches = Batches(DataLoader(Counting()))
    next(batches)
    calls = []
    monkeypatch.setattr(Counting, "state_dict", lambda dataset: calls.append(dataset) or {})
    for _ in range(5):
        next(batches)
    assert calls == []


def test_a_switch_comes_back_beside_a_small_cache():
    class Images(Rows):
        def __init__(self):
            self.decoded = {}
            self.augments = True

        def __getitem__(self, index):
            self.decoded.setdefault(index, float(index))
            return index, self.augments

    assert_resumes(
        lambda: DataLoader(Images(), collate_fn=list), change=lambda dataset: setattr(dataset, "augments", False)
    )


@pytest.mark.parametrize("decode", [Graph, partial(np.full, 400_000)], ids=["objects", "large"])
def test_a_switch_and_a_count_come_back_with_their_rebuilt_cache(decode, capfd):
    class Images(Rows):
        def __init__(self):
            self.decoded = {}
            self.count = 0
            self.use_cache = False

        def __len__(self):
            return 10

        def __getitem__(self, index):
            if not self.use_cache and self.count < len(self):
                self.count += index not in self.decoded
                self.decoded[index] = decode(index)
            return index, type(self.decoded[index])

    def use_cache(dataset):
        dataset.use_cache = True

    assert_resumes(lambda: DataLoader(Images(), collate_fn=list), change=use_cache)
    assert capfd.readouterr().err == ""


def test_a_collators_state_is_kept_by_its_trainer_because_another_batch_size_drops_the_position():
    class Masking:
        def __call__(self, samples):
            return samples

        def state_dict(self):
            return {"calls": 1}

        def load_state_dict(self, state):
            pass

    trainer = SimpleNamespace(collator=Masking())
    batches = Batches(DataLoader(Rows(), collate_fn=trainer.collator))
    next(batches)
    assert list(held_by(lambda: {"trainer": trainer}, ())["held"].state_dict()) == ["trainer collator"]


def test_the_index_of_a_large_cache_comes_back_with_it():
    class Slots(Rows):
        def __init__(self):
            self.decoded = [None] * len(self)
            self.present = set()

        def __getitem__(self, index):
            if index not in self.present:
                self.decoded[index] = np.full(400_000, index)
                self.present.add(index)
            return int(self.decoded[index][0])

    assert_resumes(lambda: DataLoader(Slots(), collate_fn=list))


def test_looking_at_a_loader_runs_no_code_of_its_parts_and_survives_properties_that_raise():
    def refuse(*_):
        raise KeyError

    def record(*_):
        calls.append(traceback.format_stack(limit=4))
        raise KeyError

    class Touchy:
        __class__ = __dict__ = property(record)
        __getattr__ = __eq__ = __len__ = __repr__ = __iter__ = __bool__ = record
        __hash__ = object.__hash__

    class Order(Reshuffling):
        __getattr__ = refuse
        epoch = seed = batch_size = property(refuse)

    def make():
        order = Order()
        order.client = Touchy()
        dataset = Cursor()
        dataset.parts = {Touchy(): Touchy(), "list": [Touchy()]}
        dataset.client = Touchy()
        return DataLoader(dataset, sampler=order, collate_fn=list)

    calls = []
    assert_resumes(make, change=lambda dataset: setattr(dataset, "level", 2))
    assert calls == []


def test_a_state_dict_that_fails_does_not_reach_the_script():
    class Abstract(Cursor):
        def state_dict(self):
            raise NotImplementedError

        load_state_dict = state_dict

    assert restarted(Abstract, lambda dataset: None)[0].reads == 3


@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.job)])
def test_a_fetcher_that_a_library_has_replaced_reads_the_batches(workers, monkeypatch):
    class Nested(fetch._MapDatasetFetcher):
        def fetch(self, indices):
            read = super().fetch
            return [read(pack) for pack in indices] if type(indices[0]) is list else read(indices)

    monkeypatch.setattr(fetch, "_MapDatasetFetcher", Nested)
    packs = [[[0, 1], [2]], [[3], [4, 5]], [[6], [7]]]
    make = partial(DataLoader, "abcdefgh", batch_sampler=packs, collate_fn="".join, num_workers=workers)
    batches = Batches(make())
    first = next(batches)
    again = Batches(make())
    again.load_state_dict(batches.state_dict())
    assert [first, next(again), next(again)] == list(make())
    batches.close()
    again.close()


# ---- without heuristics -----------------------------------------------------------------------------------

SWITCHES = pytest.mark.parametrize("switches", [("off", "off"), ("on", "off"), ("off", "on")], ids="-".join)


class Epochal(Rows):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def after_epoch(self):
        self.set_epoch(self.epoch + 1)

    def __getitem__(self, index):
        return super().__getitem__(index) + 10_000 * self.epoch


class Deferring(Counting):
    loaded = None

    def __getitem__(self, index):
        if self.loaded is not None:
            self.reads = self.loaded
            self.loaded = None
        return super().__getitem__(index)

    def load_state_dict(self, state):
        self.loaded = state["reads"]


class Stream(IterableDataset):
    def __init__(self):
        self.given = 0

    def __iter__(self):
        while self.given < 6:
            self.given += 1
            yield self.given
        self.given = 0

    def state_dict(self):
        return {"given": self.given}

    def load_state_dict(self, state):
        self.given = state["given"]


def distributed():
    return DistributedSampler(range(12), num_replicas=1, rank=0)


def with_generator():
    return RandomSampler(range(12), generator=torch.Generator().manual_seed(3))


def assert_switches(recipe, switches, monkeypatch, steps=(9, 12)):
    """Restart within the second epoch, and at its end."""
    expected = unprotected(recipe)
    monkeypatch.setenv(env.HEURISTICS, switches[0])
    first = Process(recipe, keeps=lambda process: len(process.samples) in steps).run()
    assert first.samples == expected
    monkeypatch.setenv(env.HEURISTICS, switches[1])
    assert {snapshot["step"] for snapshot in first.snapshots} == set(steps)
    for snapshot in first.snapshots:
        again = Process(recipe, snapshot, keeps=lambda process: False).run()
        assert (again.samples[snapshot["step"] :], again.doubts) == (expected[snapshot["step"] :], [])


@SWITCHES
@pytest.mark.parametrize("sampler", [distributed, with_generator, Resuming, ResumingAtOnce])
@pytest.mark.parametrize("loop", long_except(["script", "framework", "script over a wrapper"], "framework"))
def test_declared_states_and_generators_come_back_with_and_without_heuristics(sampler, loop, switches, monkeypatch):
    assert_switches(Recipe(sampler, Counting, loop=loop, ahead=1, epochs=3), switches, monkeypatch)


@pytest.mark.job
@pytest.mark.parametrize("switches", long_except(["off off", "on off", "off on"], "on off"))
@pytest.mark.filterwarnings("ignore:This DataLoader will create")
@pytest.mark.parametrize("persistent", long_except([True, False], True))
def test_the_declared_state_of_a_worker_comes_back_with_and_without_heuristics(persistent, switches, monkeypatch):
    recipe = Recipe(distributed, Counting, epochs=3, workers=2, persistent=persistent)
    assert_switches(recipe, switches.split(), monkeypatch)


@SWITCHES
def test_the_epoch_that_a_hook_has_set_comes_back_with_and_without_heuristics(switches, monkeypatch):
    assert_switches(Recipe(distributed, Epochal, loop="framework", ahead=1, epochs=3), switches, monkeypatch)


def test_a_state_that_is_applied_only_in_the_next_read_comes_back_without_heuristics(monkeypatch):
    assert_switches(Recipe(distributed, Deferring, epochs=3), ("off", "off"), monkeypatch)


@pytest.mark.parametrize("steps", [4, 6])
@pytest.mark.parametrize("workers", long_except([0, 2], 0))
def test_a_stream_with_a_state_dict_resumes_without_heuristics(steps, workers, monkeypatch):
    monkeypatch.setenv(env.HEURISTICS, "off")
    assert_resumes(lambda: DataLoader(Stream(), collate_fn=list, num_workers=workers), steps)


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.long)])
def test_inferred_attributes_are_refused_without_heuristics_unless_they_are_dropped(workers, monkeypatch):
    def resumed(switch, state=None):
        monkeypatch.setenv(env.HEURISTICS, switch)
        batches = Batches(DataLoader(Cursor(), num_workers=workers))
        if state is not None:
            batches.load_state_dict(state)
        lost = batches.doubt.lost
        next(batches)
        state = batches.state_dict()
        batches.close()
        return lost, state

    _, state = resumed("on")
    with pytest.raises(ConfigError, match=r"only the heuristics restore: Cursor\.reads\. "):
        resumed("off", state)
    lost, state = resumed("drop", state)
    assert lost == ("Cursor.reads",)
    assert resumed("off", state)[0] == ()


@pytest.mark.parametrize("heuristics", ["on", "off"])
def test_an_attribute_that_was_stored_before_its_class_had_a_state_dict_is_loaded_or_named(heuristics, monkeypatch):
    batches = Batches(DataLoader(dataset := Cursor()))
    dataset.level = 2
    for _ in range(3):
        next(batches)
    state = batches.state_dict()
    monkeypatch.setenv(env.HEURISTICS, heuristics)
    again = Batches(DataLoader(Counting()))
    doubts = []
    again.on_doubt = doubts.append
    again.load_state_dict(state)
    assert next(again) == next(batches)
    assert doubts == ["load_state_dict() has not restored Counting.level"]
