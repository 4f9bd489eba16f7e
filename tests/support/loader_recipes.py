"""Samplers, datasets and collators with state, as programs write them, and the loaders that a seed makes of them."""

import itertools
import random
from collections import deque
from dataclasses import dataclass

import numpy as np
import torch
from torch.utils import data

LENGTH = 12


def seeded(seed=5):
    return torch.Generator().manual_seed(seed)


# ---- samplers ---------------------------------------------------------------------------------------------


class Reshuffling:
    """Shuffles the previous epoch's order with its own generator, as chemprop's sampler does."""

    def __init__(self):
        self.order = np.arange(LENGTH)
        self.generator = np.random.default_rng(3)

    def __len__(self):
        return LENGTH

    def __iter__(self):
        self.generator.shuffle(self.order)
        return iter(self.order.tolist())


class ReshufflingWithEpoch(Reshuffling):
    def set_epoch(self, epoch):
        self.epoch = epoch


class ShufflingInSetEpoch(Reshuffling):
    def set_epoch(self, epoch):
        self.generator.shuffle(self.order)

    def __iter__(self):
        yield from self.order.tolist()


class Queue(ReshufflingWithEpoch):
    """Carries the indices that an epoch has not used into the next one."""

    def __init__(self):
        self.left = deque()

    def __iter__(self):
        for _ in range(LENGTH):
            if not self.left:
                self.left.extend(random.sample(range(LENGTH), 7))
            yield self.left.popleft()


class Cycling(ReshufflingWithEpoch):
    def __init__(self):
        self.indices = itertools.cycle(range(7))

    def __iter__(self):
        return itertools.islice(self.indices, LENGTH)


class Prioritized(data.WeightedRandomSampler):
    """The training loop changes its weights."""

    def __init__(self):
        super().__init__([1.0] * LENGTH, LENGTH)

    def after_step(self, step):
        self.weights[step % LENGTH] *= 3


class Resuming(ReshufflingWithEpoch):
    """Declares its position, which takes effect in its next epoch, as torchdata's distributed sampler does."""

    def __init__(self):
        self.epoch = 0
        self.given = 0
        self.skip = None

    def __iter__(self):
        self.given = self.skip or 0
        self.skip = None
        for index in random.Random(self.epoch).sample(range(LENGTH), LENGTH)[self.given :]:
            self.given += 1
            yield index

    def state_dict(self):
        return {"given": self.given}

    def load_state_dict(self, state):
        self.skip = state["given"]


class ResumingAtOnce(Resuming):
    def load_state_dict(self, state):
        self.skip = self.given = state["given"]


def declaring_a_closure():
    state = {"passes": 0}

    class Declaring(ReshufflingWithEpoch):
        state_dict = staticmethod(state.copy)
        load_state_dict = staticmethod(state.update)

        def __iter__(self):
            state["passes"] += 1
            return iter(np.roll(np.arange(LENGTH), state["passes"]).tolist())

    return Declaring()


def counting_in_a_closure():
    passes = itertools.count()

    class Hidden(ReshufflingWithEpoch):
        def __iter__(self):
            return iter(np.roll(np.arange(LENGTH), next(passes)).tolist())

    return Hidden()


def seedable():
    from accelerate.data_loader import SeedableRandomSampler

    return SeedableRandomSampler(data_source=range(LENGTH), data_seed=4)


def length_grouped():
    from transformers.trainer_pt_utils import LengthGroupedSampler

    return LengthGroupedSampler(2, lengths=[index % 5 for index in range(LENGTH)], generator=seeded())


SAMPLERS = {
    "sequential": lambda: data.SequentialSampler(range(LENGTH)),
    "random": lambda: data.RandomSampler(range(LENGTH)),
    "random, own generator": lambda: data.RandomSampler(range(LENGTH), generator=seeded()),
    "weighted": lambda: data.WeightedRandomSampler([1.0] * LENGTH, LENGTH, generator=seeded()),
    "subset": lambda: data.SubsetRandomSampler(range(LENGTH), generator=seeded()),
    "distributed": lambda: data.DistributedSampler(range(LENGTH), 1, 0),
    "seedable": seedable,
    "length grouped": length_grouped,
    "reshuffling": Reshuffling,
    "reshuffling, with set_epoch()": ReshufflingWithEpoch,
    "shuffling in set_epoch()": ShufflingInSetEpoch,
    "queue": Queue,
    "cycling": Cycling,
    "prioritized": Prioritized,
    "resuming": Resuming,
    "resuming at once": ResumingAtOnce,
    "declaring a closure": declaring_a_closure,
}


# ---- datasets and collators -------------------------------------------------------------------------------


class Rows(data.Dataset):
    def __len__(self):
        return LENGTH

    def __getitem__(self, index):
        return index + random.random()


class Cursor(Rows):
    def __init__(self):
        self.reads = 0

    def __getitem__(self, index):
        self.reads += 1
        return index + 100 * self.reads


class Noise:
    __slots__ = ("calls", "generator")

    def __init__(self):
        self.generator = random.Random(2)
        self.calls = {"count": 0}

    def __call__(self, value):
        self.calls["count"] += 1
        return value + self.generator.random() + 100 * self.calls["count"]


class Transformed(Rows):
    def __init__(self):
        self.transforms = [Noise()]

    def __getitem__(self, index):
        return self.transforms[0](index)


class Refreshed(Rows):
    """Ignores the index, and is reshuffled after each epoch, as FlagEmbedding's same-dataset batches are."""

    def __init__(self):
        self.generator = np.random.default_rng(1)
        self.groups = [np.arange(20), np.arange(20, 40)]
        self.after_epoch()

    def after_epoch(self):
        for group in self.groups:
            self.generator.shuffle(group)
        self.batches = [(group[start : start + 2], True) for group in self.groups for start in range(0, 20, 2)]
        self.generator.shuffle(self.batches)
        self.step = 0

    def __getitem__(self, _):
        self.step += 1
        return int(self.batches[self.step - 1][0][0])


class Curriculum(Rows):
    level = 0

    def after_step(self, step):
        self.level = step // 2

    def __getitem__(self, index):
        return index + 100 * self.level


class Iterating(Rows):
    def __init__(self):
        self.numbers = itertools.count()

    def __getitem__(self, index):
        return next(self.numbers)


class Replacing(Rows):
    """Holds its cursor in an object that it replaces."""

    def __init__(self):
        self.cursor = Graph(0)

    def __getitem__(self, index):
        self.cursor = Graph(self.cursor.nodes + 1)
        return self.cursor.nodes


DATASETS = {kind.__name__: kind for kind in (Rows, Cursor, Transformed, Refreshed, Curriculum)}
VIEWS = {
    "itself": lambda dataset: dataset,
    "Subset": lambda dataset: data.Subset(dataset, range(LENGTH - 1, -1, -1)),
    "ConcatDataset": lambda dataset: data.ConcatDataset([data.Subset(dataset, range(8)), range(LENGTH - 8)]),
}


class Graph:
    """A batch that is neither a tensor nor a container."""

    def __init__(self, nodes):
        self.nodes = nodes


class Masking:
    """Creates its generator at its first call, as the collators of transformers do."""

    def __init__(self):
        self.seed = 7
        self.generator = None

    def __call__(self, samples):
        if self.generator is None:
            self.generator = seeded(self.seed)
        return Graph([*samples, float(torch.rand((), generator=self.generator))])


class Packing:
    """Keeps a sample for the next batch."""

    def __init__(self):
        self.left = []

    def __call__(self, samples):
        self.left += samples
        batch = Graph(self.left[:-1])
        del self.left[:-1]
        return batch


COLLATORS = {"plain": lambda: Graph, "masking": Masking, "packing": Packing}


# ---- loaders ----------------------------------------------------------------------------------------------


class Forwarding:
    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        yield from self.loader


@dataclass(frozen=True)
class Recipe:
    """How to build a loader, and the loop that reads it."""

    sampler: object = SAMPLERS["random"]
    dataset: object = Rows
    view: str = "itself"
    collator: str = "plain"
    sharding: str = "none"
    loop: str = "script"
    ahead: int = 0
    workers: int = 0
    persistent: bool = False
    epochs: int = 4

    @classmethod
    def of_seed(cls, seed):
        draw = random.Random(seed)
        loop = draw.choice(["script", "script over a wrapper", "framework", "framework", "accelerate"])
        workers = draw.choice([0] * 8 + [1, 2])
        return cls(
            sampler=list(SAMPLERS.values())[seed % len(SAMPLERS)],
            dataset=draw.choice(list(DATASETS.values())),
            view=draw.choice(list(VIEWS)),
            collator=draw.choice(list(COLLATORS)),
            sharding="none" if loop == "accelerate" else draw.choice(["none", "batches", "lightning", "accelerate"]),
            loop=loop,
            ahead=draw.randrange(3) if loop == "framework" else 0,
            workers=workers,
            persistent=bool(workers) and draw.random() < 0.5,
        )


class BuiltLoader:
    """The objects of one process."""

    def __init__(self, recipe):
        self.dataset = recipe.dataset()
        self.sampler = self.outer = recipe.sampler()
        if recipe.sharding == "lightning":
            from lightning.fabric.utilities.distributed import DistributedSamplerWrapper

            self.outer = DistributedSamplerWrapper(self.sampler, num_replicas=2, rank=1, shuffle=False)
        order = {"sampler": self.outer, "batch_size": 2}
        if recipe.sharding == "batches":
            order = {"batch_sampler": data.BatchSampler(self.outer, 3, drop_last=True)}
        if recipe.sharding == "accelerate":
            from accelerate.data_loader import BatchSamplerShard

            order = {"batch_sampler": BatchSamplerShard(data.BatchSampler(self.outer, 2, drop_last=False), 2, 1)}
        self.loader = data.DataLoader(
            VIEWS[recipe.view](self.dataset),
            collate_fn=COLLATORS[recipe.collator](),
            num_workers=recipe.workers,
            persistent_workers=recipe.persistent,
            **order,
        )
        if recipe.loop == "script over a wrapper":
            self.loader = Forwarding(self.loader)
        if recipe.loop == "accelerate":
            from accelerate.data_loader import prepare_data_loader

            self.loader = self.outer = prepare_data_loader(self.loader, num_processes=2, process_index=1)

    def set_epoch(self, epoch):
        if hasattr(self.outer, "set_epoch"):
            self.outer.set_epoch(epoch)

    def call_hooks(self, name, *arguments):
        for part in (self.dataset, self.sampler):
            if hasattr(part, name):
                getattr(part, name)(*arguments)
