"""Generated datasets give plain PyTorch's samples without a failure, after a kill, and in a launch with other inputs.

Beside shared memory that changes, the samples may differ, but only if the job has warned before the failure.
"""

import itertools
import random
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
from torch.utils.data import RandomSampler

from holdfast.runtime.heuristics.attributes.datasets import observer, reads
from holdfast.runtime.protect.data import worker_seeds

from support import dataset_habits as kinds
from support.data_loops import Process, unprotected
from support.loader_recipes import Recipe
from support.variants import sample_size

pytestmark = [pytest.mark.job, pytest.mark.filterwarnings("ignore:This DataLoader will create")]
HABITS = (*kinds.CLEAR, *kinds.CACHES, kinds.SharedLevel, kinds.Declared)
LOOPS = (
    *({"loop": "script"}, {"loop": "framework", "ahead": 1}, {"loop": "script over a wrapper"}) * 3,
    {"workers": 2},
    {"loop": "framework", "workers": 1, "persistent": True},
)
PAIRS = [
    pair
    for pair in itertools.combinations(HABITS, 2)
    if pair[1] is not kinds.Declared or pair[0] not in kinds.UNDECLARED
]
COMBINATIONS = [(habit,) for habit in HABITS] + random.Random(0).sample(PAIRS, len(PAIRS))


def case_of(seed):
    """The habits, the recipe, and the steps after which the job is killed and requeued."""
    draw = random.Random(seed)
    habits = COMBINATIONS[seed % len(COMBINATIONS)]
    sampler = partial(RandomSampler, range(kinds.LENGTH))
    recipe = Recipe(sampler, partial(kinds.dataset_with, habits, 1), epochs=3, **draw.choice(LOOPS))
    killed = draw.choice([1, 2, 5, 10, 12, 15])
    return habits, recipe, (killed, killed + draw.choice([1, 4, 13]))


def is_ambiguous(habits, recipe, *, has_other_inputs):
    """Only a process without workers has a consistent copy of shared memory, and that copy has its launch's data."""
    has_shared_cache = set(habits) & {kinds.SharedCache, kinds.SharedArrayWithMask}
    return kinds.SharedLevel in habits or bool(has_shared_cache and (recipe.workers or has_other_inputs))


@pytest.mark.parametrize("seed", range(sample_size(40, 5 * len(COMBINATIONS))))
def test_the_samples_are_plain_pytorchs_or_the_job_has_warned_before_the_failure(seed, monkeypatch):
    habits, recipe, (killed, requeued) = case_of(seed)
    warnings = []
    monkeypatch.setattr(worker_seeds, "_policies", [])
    monkeypatch.setattr(observer, "terminal", SimpleNamespace(warning=warnings.append, info=print))

    def launch(recipe, expected, start, ends, *, is_recovery):
        monkeypatch.setattr(reads, "is_recovery", lambda: is_recovery)
        process = Process(recipe, start, keeps=lambda process: len(process.samples) == ends).run()
        first = start["step"] if start else 0
        if process.samples[first:] != expected[first:]:
            assert is_ambiguous(habits, recipe, has_other_inputs=ends is None), recipe
            asked = start["data"]["path"]["asked"]
            assert any(title in warning for title in asked for warning in warnings), recipe
        return process.snapshots

    expected = unprotected(recipe)
    (snapshot,) = launch(recipe, expected, None, killed, is_recovery=False)
    (snapshot,) = launch(recipe, expected, snapshot, requeued, is_recovery=True)
    corrected = replace(recipe, dataset=partial(kinds.dataset_with, habits, 2))
    launch(corrected, unprotected(corrected), snapshot, None, is_recovery=False)
    if set(habits) <= {*kinds.CLEAR, kinds.Memo, kinds.SwitchedSlots, kinds.Declared}:
        assert warnings == [], recipe


def test_a_persistent_worker_that_loads_lazily_does_not_get_a_switch_that_never_reached_it():
    dataset = partial(kinds.dataset_with, (kinds.LazyLoadWithFlag, kinds.Switch), 1)
    recipe = Recipe(partial(RandomSampler, range(kinds.LENGTH)), dataset, epochs=3, workers=1, persistent=True)
    (snapshot,) = Process(recipe, keeps=lambda process: len(process.samples) == 15).run().snapshots
    assert Process(recipe, snapshot).run().samples[15:] == unprotected(recipe)[15:]
