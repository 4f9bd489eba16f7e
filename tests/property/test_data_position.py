"""Every epoch reads each sample once, however the ranks, batch size and accumulation change at a resume."""

import random
from collections import Counter

import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler, SubsetRandomSampler

from holdfast.ckpt.memory import metadata
from holdfast.runtime.protect.data.loader import Batches
from holdfast.runtime.trainer.data_source import make_source

from support.variants import sample_size

EPOCHS = 3


class Wrapper:
    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        yield from self.loader


def distributed(length, rank, ranks, size, drop_last, kind=DataLoader):
    return kind(range(length), size, sampler=DistributedSampler(range(length), ranks, rank), drop_last=drop_last)


def wrapped(*layout):
    return Wrapper(distributed(*layout))


def stateful(*layout):
    return distributed(*layout, kind=pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader)


def accelerates(length, rank, ranks, size, drop_last):
    shard = pytest.importorskip("accelerate.data_loader").BatchSamplerShard
    batches = BatchSampler(DistributedSampler(range(length), 1, 0), size, drop_last)
    return DataLoader(range(length), batch_sampler=shard(batches, ranks, rank))


def shuffled(length, rank, ranks, size, drop_last):
    return DataLoader(range(length), size, shuffle=True, drop_last=drop_last)


def stored(position):
    return metadata.decode(*metadata.encode(position, is_tensor=torch.is_tensor))


@pytest.mark.parametrize(
    "make",
    [
        distributed,
        wrapped,
        shuffled,
        pytest.param(accelerates, marks=pytest.mark.job),
        pytest.param(stateful, marks=pytest.mark.long),
    ],
)
def test_a_protected_loop_reads_each_sample_once_in_each_epoch(make):
    for seed in range(sample_size(10, 100)):
        draw = random.Random(seed)
        length, drop_last = draw.choice([60, 61, 67, 120]), draw.random() < 0.25
        read, allowed = [Counter() for _ in range(EPOCHS + 3)], Counter()
        positions, layout, epoch = [], None, 0
        while epoch < EPOCHS:
            if layout is None or draw.random() < 0.7:  # The other resumes keep the layout, as after a failure.
                layout = 1 if make is shuffled else draw.randint(1, 5), draw.randint(1, 5), draw.randint(1, 3)
            ranks, size, accumulation = layout
            torch.manual_seed(draw.getrandbits(32))
            job = [Batches(make(length, rank, ranks, size, drop_last)) for rank in range(ranks)]
            for rank, batches in enumerate(job):
                batches.place(rank, ranks)
                if positions:
                    batches.load_state_dict(positions[rank if rank < len(positions) else 0])
            for _ in range(draw.randint(0, 4) * accumulation):
                row = [next(batches).tolist() for batches in job]
                assert len({(one.epoch, one.taken) for one in job}) == 1, f"seed {seed}: the ranks stay in step"
                assert max(map(len, row)) <= size
                if job[0].epoch != epoch and drop_last:  # This layout may have found less than a batch left.
                    allowed[epoch] = max(allowed[epoch][0], ranks * size - 1), allowed[epoch][1]
                epoch = job[0].epoch
                read[epoch].update(sample for batch in row for sample in batch)
                allowed[epoch] = tolerance(make, length, ranks, size, drop_last, min(map(len, row)))
            positions = [stored(batches.state_dict()) for batches in job]
        for epoch, counts in enumerate(read[:EPOCHS]):
            skipped, repeated = length - len(counts), counts.total() - len(counts)
            assert skipped <= allowed[epoch][0], f"seed {seed}, epoch {epoch}"
            assert repeated <= allowed[epoch][1], f"seed {seed}, epoch {epoch}"


def tolerance(make, length, ranks, size, drop_last, smallest):
    """The samples that the layout in which an epoch ends may drop, and that it may repeat."""
    if make is accelerates:
        return (ranks * size - 1, 0) if drop_last else (0, ranks * size - 1)
    # A last round with fewer samples than ranks cannot be divided, and is filled up as the sampler would.
    return ranks * size - 1 if drop_last else 0, ranks - 1 if smallest == 1 else -length % ranks


def test_a_remainder_that_the_ranks_cannot_share_evenly_repeats_nothing():
    old = Batches(distributed(60, 0, 2, 4, False))
    old.place(0, 2)
    next(old)
    rest = []
    for rank in range(3):
        new = Batches(distributed(60, rank, 3, 17, False))
        new.place(rank, 3)
        new.load_state_dict(stored(old.state_dict()))
        rest.append([next(new).tolist(), next(new).tolist()])
    assert [[len(batch) for batch in batches] for batches in rest] == [[16, 1], [16, 1], [17, 1]]
    order = list(DistributedSampler(range(60), 1, 0))
    assert sorted(sample for batches in rest for batch in batches for sample in batch) == sorted(order[8:])


@pytest.mark.parametrize(
    ("progress", "epoch", "first"),
    [((20, 240, None), 1, 84), ((20, None, 13), 1, 84), ((20, None, None), 0, 120), ((26, None, 13), 2, 0)],
)
def test_the_position_of_another_framework_follows_its_own_batch_size_if_that_is_known(progress, epoch, first):
    batches = Batches(DataLoader(range(156), 3, sampler=DistributedSampler(range(156), 2, 0, shuffle=False)))
    batches.place(0, 2)
    batches.load_state_dict({"epoch": 0, "foreign": progress})
    assert (next(batches).tolist(), batches.epoch) == ([first, first + 2, first + 4], epoch)


TRAINER_DATA = {
    "dataset": lambda data, size: data,
    "sampler": lambda data, size: DataLoader(data, sampler=SubsetRandomSampler(range(len(data)))),
    "batch sampler": lambda data, size: DataLoader(data, batch_sampler=BatchSampler(RandomSampler(data), size, False)),
}


@pytest.mark.parametrize("kind", TRAINER_DATA)
def test_a_trainer_reads_each_sample_once_in_each_epoch(kind):
    """Its order does not depend on the ranks, which only divide the microbatches of a step."""
    for seed in range(sample_size(8, 200)):
        draw = random.Random(seed)
        length = draw.randint(20, 50)
        data = [(torch.tensor(index), torch.tensor(0)) for index in range(length)]
        read, step, position = [], 0, None
        while len(read) < EPOCHS * length:
            size, count = draw.randint(1, 5), draw.randint(1, 4)
            source = make_source(TRAINER_DATA[kind](data, size), microbatch_size=size, microbatches=count, seed=seed)
            if position is not None:
                source.position.load_state(step, position)
            for _ in range(draw.randint(1, 4)):
                source.begin(step := step + 1)
                read += [index for microbatch in range(count) for index in source.samples(step, microbatch)]
            position = stored(source.position.state(step))
        for epoch in range(EPOCHS):
            assert sorted(read[epoch * length :][:length]) == list(range(length)), f"seed {seed}, epoch {epoch}"
