"""Reads a loader as plain PyTorch does, and as a protected loop that may start from a snapshot."""

import json
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

import torch

from holdfast.ckpt.memory import metadata
from holdfast.runtime.base.device import rng
from holdfast.runtime.protect.data.accelerate_loaders import follow
from holdfast.runtime.protect.data.epoch_loader import Epochs
from holdfast.runtime.protect.data.loader import END, Batches

from support.loader_recipes import BuiltLoader, Recipe

CPU = torch.device("cpu")


def read_ahead(batches, count):
    held = deque()
    for batch in batches:
        held.append(batch)
        if len(held) > count:
            yield held.popleft()
    yield from held


def built(recipe):
    rng.seed(CPU, 1)
    parts = BuiltLoader(recipe)
    rng.seed(CPU, 2)  # The first import of a framework draws random numbers.
    return parts


def train(parts, batch, samples):
    samples.append((batch.nodes, random.random(), float(torch.rand(()))))
    parts.call_hooks("after_step", len(samples))


def unprotected(recipe):
    parts = built(recipe)
    samples = []
    for epoch in range(recipe.epochs):
        parts.set_epoch(epoch)
        for batch in read_ahead(parts.loader, recipe.ahead):
            train(parts, batch, samples)
        parts.call_hooks("after_epoch")
    return samples


@dataclass
class Process:
    """A protected loop, which starts from a snapshot if it has one."""

    recipe: Recipe
    start: dict | None = None
    samples: list = field(default_factory=list)
    snapshots: list = field(default_factory=list)
    keeps: Callable = lambda process: process.batches.epoch == 2
    """Whether to take a snapshot now."""
    doubts: list = field(default_factory=list)

    def run(self):
        self.parts = built(self.recipe)
        is_script = self.recipe.loop.startswith("script")
        if is_script:
            self.batches = Batches(self.parts.loader)
        else:
            track = follow if self.recipe.loop == "accelerate" else Epochs
            self.batches = track(self.parts.loader, self._restore_generators)
        self.batches.on_doubt = self.doubts.append
        if self.start is not None:
            self.samples = [None] * self.start["step"]
            self.batches.load_state_dict(self.start["data"])
            self.doubts += filter(None, [self.batches.doubt.reason])
            self._restore_generators()
        for epoch in range(self.batches.epoch, self.recipe.epochs):
            self.batches.begin(epoch)
            if is_script:
                self._scripts_epoch()
            else:
                self._frameworks_epoch(epoch)
            self.parts.call_hooks("after_epoch")
        self.batches.close()
        return self

    def _restore_generators(self):
        rng.restore(self.start["rng"], CPU)

    def _scripts_epoch(self):
        for batch in iter(self.batches.within, END):
            train(self.parts, batch, self.samples)
            self._commit()

    def _frameworks_epoch(self, epoch):
        """It commits a step before it fetches the next, and so the last one after the next epoch has begun."""
        self.parts.set_epoch(epoch)
        self.batches.restore_generators()
        self._commit()
        loader = self.parts.loader if self.recipe.loop == "accelerate" else self.batches.loader
        for batch in read_ahead(loader, self.recipe.ahead):
            train(self.parts, batch, self.samples)
            self.batches.used += 1
            if self.batches.used < len(loader):
                self._commit()

    def _commit(self):
        if self.keeps(self):
            state = {"data": self.batches.state_dict(), "rng": rng.capture(CPU), "step": len(self.samples)}
            coded, tensors = metadata.encode(state, is_tensor=torch.is_tensor)
            copies = [tensor.clone() for _, tensor in tensors]
            self.snapshots.append(metadata.decode(json.loads(json.dumps(coded)), copies))
