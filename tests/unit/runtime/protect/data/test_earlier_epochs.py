"""A loader that cuts its epochs from one iterator continues with the batches of plain Python."""

import itertools
import random

import pytest
import torch

from holdfast.ckpt.memory import metadata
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
