"""What changes in a dataset comes back together or not at all, and a batch that differs names where it came from."""

from __future__ import annotations

import random
from collections import defaultdict
from functools import partial

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

from holdfast.ckpt.memory import metadata
from holdfast.proto.messages.fingerprint import INDICES, SAMPLES, likely_cause
from holdfast.runtime.base.device.backend import device_of
from holdfast.runtime.base.snapshot.fingerprints import sample_batch
from holdfast.runtime.protect.data.epoch_loader import Epochs
from holdfast.runtime.protect.data.loader import Batches

from support.data_paths import Cursor, Graph, Reshuffling, Rows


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
    reads = []
    epochs.on_batch = reads.append
    given = iter(epochs.loader)
    batches = [next(given) for _ in range(3)]
    epochs.used = 1
    epochs.report_next_batch()
    assert reads[-1].batch is batches[1]
    assert (reads[-1].dataset, list(reads[-1].indices)) == ("Cursor", ["Reshuffling"])
    assert reads[-1].indices != reads[0].indices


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
    assert capfd.readouterr().err.count("a restart loses Rows.level, because it cannot restore Rows.mapped") == 1
