"""The bytes that positions in the data store. The literal ones come from the encoders of version 0.6.0."""

from collections import Counter

import numpy as np
import torch

from holdfast.runtime.base.state.plain_data import is_equal
from holdfast.runtime.base.state.value_bytes import from_bytes, to_bytes
from holdfast.runtime.protect.data.encoded_values import encode
from holdfast.runtime.protect.state.values import Packer, Unpacker


def test_arrays_keep_their_class_dtype_and_shape():
    value = [np.arange(6, dtype=">i2").reshape(2, 3).T, np.zeros(0), np.array(1.5), torch.eye(2).bool(), torch.ones(0)]
    assert is_equal(from_bytes(to_bytes(value)), value)


def test_an_earlier_releases_mark_opens():
    mark = (
        b'["t", 3, ["d", "a", ["T", 0], "t", ["T", 1]], ["d"], 7]\n'
        b'["t", ["b", "AAE="], "|u1", ["t", 2], false]\n["t", ["b", "AACAPw=="], "<f4", ["t", 1], true]'
    )
    assert is_equal(from_bytes(mark), (3, {"a": np.arange(2, dtype="u1"), "t": torch.ones(1)}, {}, 7))


def test_a_counter_that_is_restored_in_place_gets_its_counts():
    there = Counter(old=1)
    Unpacker().unpack(Packer().pack(Counter(seen=3)), there)
    assert there == Counter(seen=3)


def test_an_attribute_has_the_bytes_of_an_earlier_release():
    stored = b'[["t", "list", ["l", ["t", "tensor", ["T", 0], "cpu"]], null], [["bfloat16", [1]]]]\n\x80?'
    assert encode([torch.ones(1, dtype=torch.bfloat16)]) == stored
