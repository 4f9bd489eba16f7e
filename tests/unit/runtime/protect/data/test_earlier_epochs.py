"""A loader that cuts its epochs from one iterator continues with the batches of plain Python."""

import itertools
import random

import pytest
import torch

from holdfast.ckpt.memory import metadata
from holdfast.runtime.base.data.rereading import RereadCost
from holdfast.runtime.protect.data.epoch_loader import Epochs
from holdfast.runtime.protect.data.loader import Batches

LENGTH = 6
STEPS = 40


class Slices:
    """Each pass drops the sample that it has read ahead, so it matters how often one is opened."""

    def __init__(self):
        self.stream = ((number, random.random()) for number in itertools.count())

    def __iter__(self):
        for batch, _ in itertools.islice(itertools.pairwise(self.stream), LENGTH):
            yield batch


def stored(batches):
    coded, tensors = metadata.encode(batches.state_dict(), is_tensor=torch.is_tensor)
    return metadata.decode(coded, [tensor for _, tensor in tensors]), random.getstate()


def train(batches, steps, *, draws):
    return [(next(batches), step % LENGTH == 2 and draws and random.random()) for step in steps]


@pytest.mark.parametrize("draws", [False, True], ids=["alone", "beside other draws"])
@pytest.mark.parametrize("kills", [(2,), (6,), (15,), (12, 13, 30)])
def test_restarted_processes_read_the_same_batches(kills, draws):
    random.seed(0)
    loader = Slices()
    expected = train(itertools.chain.from_iterable(itertools.repeat(loader)), range(STEPS), draws=draws)
    random.seed(0)
    batches = Batches(Slices())
    found = []
    for first, end in itertools.pairwise((0, *kills, STEPS)):
        if first:
            position, generator = stored(batches)
            batches = Batches(Slices())
            batches.load_state_dict(position)
            random.setstate(generator)
        found += train(batches, range(first, end), draws=draws)
    assert found == expected
    epochs = batches.state_dict()["earlier"]["epochs"]
    assert draws or sum(len(epoch["records"]) for epoch in epochs) == 1


@pytest.mark.parametrize("epoch", [0, 2])
def test_a_batch_that_a_framework_fetches_before_the_restore_is_not_skipped(epoch):
    def started(restore):
        random.seed(0)
        epochs = Epochs(Slices(), restore)
        epochs.open()
        return epochs, iter(epochs)

    epochs, batches = started(bool)
    for number in range(epoch):
        list(batches)
        epochs.begin(number + 1)
        batches = iter(epochs)
    list(itertools.islice(batches, 3))
    epochs.used = 2
    position, generator = stored(epochs)
    expected = list(batches)
    again, early = started(lambda: random.setstate(generator))
    next(early)
    again.load_state_dict(position)
    next(iter(again))  # Lightning starts its fetcher twice, and each start reads ahead.
    assert list(again)[1:] == expected != []


class Rows(torch.utils.data.IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        yield from self.rows

    def __len__(self):
        return len(self.rows)


@pytest.mark.parametrize(
    ("later", "is_doubted"), [(range(40), False), ([*range(16), *range(17, 41)], True), (range(18), True)]
)
def test_a_new_launch_doubts_a_stream_that_it_reads_again_only_if_that_has_changed(monkeypatch, later, is_doubted):
    batches = Batches(torch.utils.data.DataLoader(Rows(range(40))))
    train(batches, range(20), draws=False)
    position, _ = stored(batches)
    batches = Batches(torch.utils.data.DataLoader(Rows(later)))
    batches.load_state_dict(position)
    assert batches.doubt.reason
    assert batches.doubt.watch is None, "a recovery compares the next batch instead"
    monkeypatch.setattr("holdfast.runtime.base.repeat.launch.is_new", lambda: True)
    doubts = []
    batches.doubt.watch(lambda: doubts.append(True))
    train(batches, range(30), draws=False)
    assert doubts == [True] * is_doubted


@pytest.mark.parametrize(("samples", "ends"), [(40, []), (4000, ["20 s after 2,000 batches"])])
def test_the_cost_of_reading_a_stream_again_is_projected_for_its_own_length(monkeypatch, samples, ends):
    lines = []
    monkeypatch.setattr("holdfast.runtime.base.data.rereading.terminal.warning", lines.append)
    cost = RereadCost(torch.utils.data.DataLoader(Rows(range(samples)), batch_size=2))
    for _ in range(10):
        cost.add(0.01, "it has no state")
    assert [line.rpartition("about ")[2] for line in lines] == ends


def test_a_restarted_process_announces_that_cost_only_if_it_grows(monkeypatch):
    lines = []
    monkeypatch.setattr("holdfast.runtime.base.data.rereading.terminal.warning", lines.append)
    monkeypatch.setenv("HOLDFAST_INCARNATION", "1")
    cost = RereadCost(torch.utils.data.DataLoader(Rows(range(4000)), batch_size=2))
    for read_s in [0.01] * 9 + [0.1] * 504:
        cost.add(read_s, "it has no state")
    assert [line.rpartition("about ")[2] for line in lines] == ["3 min after 2,000 batches"]
