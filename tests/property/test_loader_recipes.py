"""After a restart in the third epoch, a generated loader gives plain PyTorch's samples, or says that it may not."""

import random

import pytest

from holdfast.runtime.protect.data import worker_seeds

from support.data_loops import Process, unprotected
from support.loader_recipes import Cycling, Iterating, Recipe, Replacing, counting_in_a_closure
from support.variants import sample_size

pytestmark = [pytest.mark.job, pytest.mark.filterwarnings("ignore:This DataLoader will create")]


@pytest.fixture(autouse=True)
def new_process(monkeypatch):
    monkeypatch.setattr(worker_seeds, "_policies", [])


@pytest.mark.parametrize("seed", range(sample_size(51, 1400)))
def test_a_restart_in_the_third_epoch_continues_with_the_samples_of_plain_pytorch(seed):
    recipe = Recipe.of_seed(seed)
    expected = unprotected(recipe)
    process = Process(recipe).run()
    assert process.samples == expected, recipe
    draw = random.Random(seed)
    for _ in range(2):  # The second restart is from a snapshot of the restarted process.
        snapshot = draw.choice(process.snapshots)
        process = Process(recipe, snapshot).run()
        if recipe.loop == "script over a wrapper" and recipe.sampler is Cycling:
            assert "is read again" in process.doubts[0], "only a loader's own sampler repeats its earlier epochs"
            return
        assert process.samples[snapshot["step"] :] == expected[snapshot["step"] :], recipe
        assert recipe.loop == "script over a wrapper" or process.doubts == [], recipe
        if recipe.workers or not process.snapshots:
            break


@pytest.mark.parametrize("loop", ["script", "framework", "accelerate"])
@pytest.mark.parametrize(
    ("parts", "named"),
    [
        ({"dataset": Iterating}, "Iterating.numbers"),
        ({"dataset": Replacing}, "Replacing.cursor"),
        ({"dataset": Replacing, "workers": 1}, "Replacing.cursor"),
        ({"sampler": counting_in_a_closure}, "Hidden did not repeat the indices"),
    ],
)
def test_state_that_cannot_be_restored_is_named(parts, named, loop):
    recipe = Recipe(loop=loop, **parts)
    unbroken = Process(recipe).run()
    snapshot = unbroken.snapshots[1]
    restarted = Process(recipe, snapshot).run()
    assert restarted.samples[snapshot["step"] :] != unbroken.samples[snapshot["step"] :]
    assert named in restarted.doubts[0]
