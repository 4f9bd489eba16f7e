"""After a restart in the third epoch, a generated data path gives plain PyTorch's samples, or says that it may not."""

from __future__ import annotations

import json
import random
from collections import deque
from dataclasses import dataclass, field

import pytest
import torch

from holdfast.ckpt.memory import metadata
from holdfast.runtime.base.device import rng
from holdfast.runtime.protect.data import worker_seeds
from holdfast.runtime.protect.data.accelerate_loaders import follow
from holdfast.runtime.protect.data.epoch_loader import Epochs
from holdfast.runtime.protect.data.loader import END, Batches

from support.data_paths import Cycling, DataPath, Iterating, Recipe, Replacing, counting_in_a_closure
from support.variants import sample_size

pytestmark = [pytest.mark.job, pytest.mark.filterwarnings("ignore:This DataLoader will create")]
CPU = torch.device("cpu")
EPOCHS = 4


@pytest.fixture(autouse=True)
def new_process(monkeypatch):
    monkeypatch.setattr(worker_seeds, "_policies", [])


def read_ahead(batches, count):
    held = deque()
    for batch in batches:
        held.append(batch)
        if len(held) > count:
            yield held.popleft()
    yield from held


def built(recipe):
    rng.seed(CPU, 1)
    path = DataPath(recipe)
    rng.seed(CPU, 2)  # The first import of a framework draws random numbers.
    return path


def train(path, batch, samples):
    samples.append((batch.nodes, random.random(), float(torch.rand(()))))
    path.call_hooks("after_step", len(samples))


def unprotected(recipe):
    path = built(recipe)
    samples = []
    for epoch in range(EPOCHS):
        path.set_epoch(epoch)
        for batch in read_ahead(path.loader, recipe.ahead):
            train(path, batch, samples)
        path.call_hooks("after_epoch")
    return samples


@dataclass
class Process:
    """A protected loop, which starts from a snapshot if it has one."""

    recipe: Recipe
    start: dict | None = None
    samples: list = field(default_factory=list)
    snapshots: list = field(default_factory=list)
    """Those of the third epoch."""
    doubts: list = field(default_factory=list)

    def run(self):
        self.path = built(self.recipe)
        is_script = self.recipe.loop.startswith("script")
        if is_script:
            self.batches = Batches(self.path.loader)
        else:
            track = follow if self.recipe.loop == "accelerate" else Epochs
            self.batches = track(self.path.loader, self._restore_generators)
        self.batches.on_doubt = self.doubts.append
        if self.start is not None:
            self.samples = [None] * self.start["step"]
            self.batches.load_state_dict(self.start["data"])
            self.doubts += filter(None, [self.batches.doubt.reason])
            self._restore_generators()
        for epoch in range(self.batches.epoch, EPOCHS):
            self.batches.begin(epoch)
            if is_script:
                self._scripts_epoch()
            else:
                self._frameworks_epoch(epoch)
            self.path.call_hooks("after_epoch")
        self.batches.close()
        return self

    def _restore_generators(self):
        rng.restore(self.start["rng"], CPU)

    def _scripts_epoch(self):
        for batch in iter(self.batches.within, END):
            train(self.path, batch, self.samples)
            self._commit()

    def _frameworks_epoch(self, epoch):
        """It commits a step before it fetches the next, and so the last one after the next epoch has begun."""
        self.path.set_epoch(epoch)
        self.batches.restore_generators()
        self._commit()
        loader = self.path.loader if self.recipe.loop == "accelerate" else self.batches.loader
        for batch in read_ahead(loader, self.recipe.ahead):
            train(self.path, batch, self.samples)
            self.batches.used += 1
            if self.batches.used < len(loader):
                self._commit()

    def _commit(self):
        if self.batches.epoch == 2:
            state = {"data": self.batches.state_dict(), "rng": rng.capture(CPU), "step": len(self.samples)}
            coded, tensors = metadata.encode(state, is_tensor=torch.is_tensor)
            copies = [tensor.clone() for _, tensor in tensors]
            self.snapshots.append(metadata.decode(json.loads(json.dumps(coded)), copies))


@pytest.mark.parametrize("seed", range(sample_size(112, 1400)))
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
