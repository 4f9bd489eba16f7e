"""Tags of messages between ranks."""

from itertools import pairwise

import pytest

from holdfast.runtime.trainer.comm import tags


def test_tag_ranges_do_not_overlap_and_fit_in_a_header() -> None:
    kinds = sorted((one for one in vars(tags).values() if isinstance(one, tags.Tags)), key=lambda one: one.first)
    assert len(kinds) == 13
    assert all(one[one.count - 1] < other[0] for one, other in pairwise(kinds))
    assert kinds[-1][kinds[-1].count - 1] < 1 << 31


def test_a_message_number_beyond_its_range_is_rejected() -> None:
    with pytest.raises(AssertionError, match="a kind that has"):
        tags.TIES[tags.TIES.count]
