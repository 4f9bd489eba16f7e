"""A DTensor's local shard is located where torch has put it."""

import itertools
import json
from itertools import product

import pytest
import torch
from torch.distributed.tensor import Shard
from torch.distributed.tensor.placement_types import _StridedShard

from holdfast.ckpt.selection import Window, from_json, shape_of, tiles_of, to_json
from holdfast.ckpt.universal.geometry import lengths_of
from holdfast.runtime.base.state.dtensor import AxisSplit, in_order, indices_of


def listed(length: int, *splits: AxisSplit) -> list[int]:
    return [index for start, stop in indices_of(length, in_order(splits)) for index in range(start, stop)]


def chunk(placement: Shard | _StridedShard, indices: torch.Tensor, index: int, count: int) -> torch.Tensor:
    return placement._split_tensor(indices, count, with_padding=False)[0][index]


@pytest.mark.parametrize("length", [0, 1, 5, 7, 12, 14])
def test_the_indices_are_those_of_torchs_own_split(length: int) -> None:
    whole = torch.arange(length)
    for dp, tp in product(range(2), range(3)):
        assert listed(length, AxisSplit(tp, 3)) == chunk(Shard(0), whole, tp, 3).tolist()
        assert listed(length, AxisSplit(tp, 3, 2)) == chunk(_StridedShard(0, split_factor=2), whole, tp, 3).tolist()
        under_fsdp = chunk(Shard(0), chunk(Shard(0), whole, tp, 3), dp, 2)
        assert listed(length, AxisSplit(dp, 2, 3), AxisSplit(tp, 3)) == under_fsdp.tolist()


def test_the_tiles_of_a_selection_place_each_box_in_the_shard() -> None:
    whole = torch.arange(42).view(6, 7)
    selection = (((0, 1), (3, 5)), ((1, 3), (6, 7)))
    shard = torch.full(shape_of(selection), -1)
    for tile in tiles_of(selection):
        shard.as_strided(lengths_of(tile.box), tile.strides, tile.offset).copy_(
            whole[*(slice(*one) for one in tile.box)]
        )
    assert torch.equal(shard, whole[[0, 3, 4]][:, [1, 2, 6]])


def test_the_tiles_of_a_window_are_its_range_of_the_shard():
    complete = torch.arange(6 * 5 * 2).view(6, 5, 2)
    ranges = (((0, 1), (3, 5)), ((1, 2), (3, 5)), ((0, 2),))
    shard = complete[[0, 3, 4]][:, [1, 3, 4]].flatten()
    for start, stop in itertools.combinations(range(len(shard) + 1), 2):
        window = Window(ranges, start, stop)
        made = torch.full(shape_of(window), -1)
        for tile in tiles_of(window):
            box = complete[tuple(slice(*span) for span in tile.box)]
            made.as_strided(box.shape, tile.strides, tile.offset).copy_(box)
        assert torch.equal(made, shard[start:stop])
        assert type(parsed := from_json(json.loads(json.dumps(to_json(window))))) is Window
        assert parsed == window
