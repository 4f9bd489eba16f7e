"""Unprotected state has a digest only if that covers all of it."""

import random

import torch

from holdfast.runtime.base.objects.protection import Protection
from holdfast.runtime.heuristics.search.coverage import Coverage
from holdfast.runtime.heuristics.search.unprotected import UnprotectedState


class Model(torch.nn.Module): ...


class Sampler:
    def __init__(self, table):
        self.table = table
        self.chance = random.Random(0)

    def state_dict(self): ...


def test_the_iterator_in_a_protected_zip_is_not_in_doubt():
    batches, other = (iter(range(8)) for _ in range(2))
    steps = zip(batches, batches, strict=False)
    coverage = Coverage(Protection(objects=[steps]))
    assert coverage.has(batches)
    assert not coverage.has(other)


def test_small_state_is_followed_and_large_or_opaque_state_is_not():
    model = Model()
    model.calls = 0
    model.small = Sampler([1, 2])
    model.large = Sampler(torch.zeros(10_000))
    model.opaque = Sampler(iter([1, 2]))
    outside = UnprotectedState({"model": model})
    outside.names = [f"model: {name} (Model)" for name in ("calls", "small", "large", "opaque", "absent")]
    doubted = outside.locate(Protection(variables=False))
    before = doubted.digests()
    assert list(before) == outside.names[:2]
    assert doubted.digests() == before
    model.calls += 1
    model.small.chance.random()
    assert all(digest != before[name] for name, digest in doubted.digests().items())
