"""The sum over the slices of a tensor-parallel group, whose members are threads."""

import queue
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from types import SimpleNamespace

import pytest
import torch

from holdfast.runtime.trainer.parallel.tensor_group import TensorGroup
from holdfast.runtime.trainer.parallel.tree_sum import tree_total


class Member:
    """Stands in for InPass, and records the dtypes that each collective sends."""

    def __init__(self, rank, links):
        self.rank = rank
        self.links = links
        self.sent = defaultdict(set)
        self.group = SimpleNamespace(tensors=self)
        self.lease = SimpleNamespace(page=SimpleNamespace(phase=None))

    def all_to_all(self, outgoing, incoming, name="all_to_all"):
        for peer, tensors in outgoing.items():
            self.sent[name] |= {tensor.dtype for tensor in tensors}
            self.links[self.rank, peer].put(tensors)
        for peer, places in incoming.items():
            for place, tensor in zip(places, self.links[peer, self.rank].get(timeout=120), strict=True):
                assert (place.dtype, place.shape) == (tensor.dtype, tensor.shape)
                place.copy_(tensor)

    def all_gather(self, own, places):
        self.all_to_all(dict.fromkeys(places, own), places, "all_gather")

    def wait(self, work, point):
        pass


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32], ids=str)
@pytest.mark.parametrize(("degree", "slices"), [(1, 1), (1, 4), (2, 2), (2, 4), (2, 6), (3, 3), (4, 4), (4, 8)])
def test_only_partial_sums_travel_in_float32_and_the_total_has_the_bits_of_a_float32_sum(degree, slices, dtype):
    parts = torch.randn(slices, 7, 31, generator=torch.Generator().manual_seed(0)).to(dtype).unbind()
    links = {pair: queue.SimpleQueue() for pair in product(range(degree), repeat=2)}
    groups = [TensorGroup(rank, degree, slices, Member(rank, links)) for rank in range(degree)]
    with ThreadPoolExecutor(degree) as pool:
        totals = list(pool.map(lambda group: group.total(parts[group.first : group.first + group.count]), groups))
    wide = {(0, index): part.float() for index, part in enumerate(parts)}
    expected = tree_total(wide, slices, torch.add).to(dtype)
    for total in totals:
        torch.testing.assert_close(total, expected, rtol=0, atol=0)
    sent = {}
    if degree > 1:
        sent["all_to_all"] = {dtype if slices // degree % 2 else torch.float32}
    if degree > 2:
        sent["all_gather"] = {dtype}
    assert [group.running.sent for group in groups] == [sent] * degree
