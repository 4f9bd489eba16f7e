"""Habits of datasets, which combine as base classes. `inputs` stands for the files and settings of one launch."""

import multiprocessing
import random
from collections import Counter

import numpy as np
import torch

LENGTH = 24
"""With two samples in a batch, an epoch has more reads than a restart repeats."""


class Base:
    def __init__(self, inputs):
        self.load = lambda index: np.full(2, index + 1 + 100 * inputs)
        for habit in self.habits:
            habit.prepare(self, inputs)

    def __len__(self):
        return LENGTH

    def __getitem__(self, index):
        return [np.asarray(habit.read(self, index)).tolist() for habit in self.habits]

    def after_epoch(self):
        for habit in self.habits:
            getattr(habit, "end_epoch", id)(self)


def dataset_with(habits, inputs):
    return type("Samples", (*habits, Base), {"habits": habits})(inputs)


class Cursor:
    def prepare(self, inputs):
        self.cursor = 0

    def read(self, index):
        self.cursor += 1
        return self.cursor


class Augmentation:
    def prepare(self, inputs):
        self.generator = random.Random(3)

    def read(self, index):
        return random.random() + self.generator.random()


class Visits:
    def prepare(self, inputs):
        self.visits = Counter()

    def read(self, index):
        self.visits[index] += 1
        return self.visits[index]


class Vocabulary:
    def prepare(self, inputs):
        self.words = {"<pad>": 0}

    def read(self, index):
        return self.words.setdefault(f"word {index}", len(self.words))


class LazyLoad:
    def prepare(self, inputs):
        self.rows = None

    def read(self, index):
        if self.rows is None:
            self.rows = np.stack([self.load(row) for row in range(LENGTH)])
        return self.rows[index]


class LazyLoadWithFlag:
    def prepare(self, inputs):
        self.is_loaded = False

    def read(self, index):
        if not self.is_loaded:
            self.table = [self.load(row).tolist() for row in range(LENGTH)]
            self.is_loaded = True
        return self.table[index]


class LazyDraw:
    """It looks like a lazy load, but depends on the moment of the first read."""

    def prepare(self, inputs):
        self.noise = None

    def read(self, index):
        if self.noise is None:
            self.noise = torch.rand(LENGTH) + index
        return float(self.noise[index])


class Staging:
    """Its set describes a scratch space that belongs to the process."""

    def prepare(self, inputs):
        scratch = {}
        self.scratch = lambda: scratch
        self.staged = set()

    def read(self, index):
        shard = 7 + 8 * (index % 4)  # These collide, so the order of the set depends on its history.
        if shard not in self.staged:
            self.scratch()[shard] = self.load(shard)
            self.staged.add(shard)
        return self.scratch().get(shard, -1)


class Switch:
    def prepare(self, inputs):
        self.is_hard = False

    def read(self, index):
        return self.is_hard

    def end_epoch(self):
        self.is_hard = True


class SharedSettings:
    def prepare(self, inputs):
        self.settings = {"scale": inputs, "progress": {"epochs": 0, "output": f"model {inputs}"}}

    def read(self, index):
        return repr(self.settings)

    def end_epoch(self):
        self.settings["progress"]["epochs"] += 1


class ShuffledRows:
    def prepare(self, inputs):
        self.shuffled = [self.load(row).tolist() for row in range(LENGTH)]

    def read(self, index):
        return self.shuffled[index]

    def end_epoch(self):
        random.Random(0).shuffle(self.shuffled)


class ConstantSharedMemory:
    def prepare(self, inputs):
        self.constant = (torch.arange(LENGTH) + inputs).share_memory_()

    def read(self, index):
        return int(self.constant[index])


class Memo:
    def prepare(self, inputs):
        self.memo = {}

    def read(self, index):
        return self.memo.setdefault(index, self.load(index))


class SwitchedSlots:
    def prepare(self, inputs):
        self.slots = [None] * LENGTH
        self.uses_slots = False

    def read(self, index):
        if not self.uses_slots or torch.utils.data.get_worker_info():
            self.slots[index] = self.load(index)
        return self.slots[index]

    def end_epoch(self):
        self.uses_slots = all(slot is not None for slot in self.slots)


class SharedCache:
    def prepare(self, inputs):
        self.shared = torch.zeros(LENGTH, 2).share_memory_()
        self.uses_shared = False

    def read(self, index):
        if not self.uses_shared:
            self.shared[index] = torch.from_numpy(self.load(index))
        return self.shared[index].tolist()

    def end_epoch(self):
        self.uses_shared = bool(self.shared.all())


class SharedArrayWithMask:
    def prepare(self, inputs):
        self.array = np.frombuffer(multiprocessing.RawArray("d", LENGTH))
        self.mask = np.zeros(LENGTH, bool)

    def read(self, index):
        if not self.mask[index]:
            self.array[index] = self.load(index)[0]
            self.mask[index] = True
        return self.array[index]


class SeenSet:
    """It looks like Staging with many files, but is progress."""

    def prepare(self, inputs):
        self.seen = set()

    def read(self, index):
        self.seen.add(index)
        return len(self.seen)


class SharedLevel:
    def prepare(self, inputs):
        self.level = multiprocessing.Value("i", 0)

    def read(self, index):
        return self.level.value

    def end_epoch(self):
        self.level.value += 1


class Declared:
    """Declares whatever the other habits need, and keeps its own state where no attribute shows it."""

    NAMES = ("cursor", "visits", "words", "noise", "is_hard", "seen", "generator")

    def prepare(self, inputs):
        hidden = [0]
        self.hidden = lambda: hidden

    def read(self, index):
        self.hidden()[0] += 1
        return self.hidden()[0]

    def state_dict(self):
        return {"hidden": self.hidden()[0], "others": {key: vars(self)[key] for key in self.NAMES if key in vars(self)}}

    def load_state_dict(self, state):
        self.hidden()[0] = state["hidden"]
        vars(self).update(state["others"])


CLEAR = (
    *(Cursor, Augmentation, Visits, Vocabulary, LazyLoad, LazyLoadWithFlag, LazyDraw, Staging, Switch),
    *(SharedSettings, ShuffledRows, ConstantSharedMemory, SeenSet),
)
"""Any combination of these is exact, without a warning."""
CACHES = (Memo, SwitchedSlots, SharedCache, SharedArrayWithMask)
UNDECLARED = (SharedSettings, ShuffledRows, SharedLevel)
