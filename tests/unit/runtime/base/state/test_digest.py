"""Batch digests are stored in checkpoints, so their values must never change."""

from collections import UserDict

import numpy as np
import torch

from holdfast.runtime.base.state.digest import digest


def batches():
    return {
        "pair": (torch.arange(6.0).view(2, 3), torch.tensor([1, 0])),
        "mapping": UserDict(ids=torch.arange(4), text=["a", b"b"], more={1: None}),
        "numbers": [True, 1, 1.5],
        "scalar": torch.tensor(2.0, dtype=torch.bfloat16),
        "empty": torch.zeros(0, 3),
        "transposed": torch.arange(6).view(2, 3).T,
        "conjugate": torch.tensor([1 + 2j, 3j]).conj(),
        "sparse": torch.eye(2).to_sparse(),
        "largest complete": torch.arange(1 << 18, dtype=torch.int32),
        "sampled": torch.arange(1_000_003, dtype=torch.int32),
        "array": np.arange(8, dtype=np.int16)[::2],
        "read-only array": np.frombuffer(b"abcd", np.uint8),
        "opaque": [object(), {1}, np.array(["a"])],
    }


def test_batch_digests_equal_those_in_existing_checkpoints():
    assert {name: digest(batch) for name, batch in batches().items()} == {
        "pair": 3704218688591717,
        "mapping": 3000130194711668,
        "numbers": 2157672721205131,
        "scalar": 196544557194751,
        "empty": 4286651775216127,
        "transposed": 3216484100233676,
        "conjugate": 990931639942465,
        "sparse": 4453447078928020,
        "largest complete": 1495993646175893,
        "sampled": 886141039414273,
        "array": 281196685336928,
        "read-only array": 1549120808645719,
        "opaque": 2330848408014769,
    }


def test_a_column_of_a_batch_with_one_sample_has_a_digest():
    """torch calls it contiguous although its stride is not 1."""
    assert digest(torch.arange(4).view(1, 4)[:, 2]) == digest(torch.tensor([2]))
