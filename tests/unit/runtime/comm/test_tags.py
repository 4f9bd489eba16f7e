"""Tags of messages between ranks."""

from __future__ import annotations

from itertools import pairwise

import pytest

from holdfast.runtime.comm import tags


def test_no_tag_is_of_two_kinds_of_messages_and_all_fit_in_a_header() -> None:
    kinds = sorted((one for one in vars(tags).values() if isinstance(one, tags.Tags)), key=lambda one: one.first)
    assert len(kinds) == 10
    assert all(one[one.count - 1] < other[0] for one, other in pairwise(kinds))
    assert kinds[-1][kinds[-1].count - 1] < 1 << 31


def test_a_kind_that_has_more_messages_than_tags_says_so() -> None:
    with pytest.raises(AssertionError, match="a kind that has"):
        tags.TIES[tags.TIES.count]
