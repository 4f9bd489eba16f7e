"""What follows a bad step, under both APIs."""

import pytest

from holdfast.proto.recovery.bad_steps import Remedy, remedy_for, unequal_replica


@pytest.mark.parametrize(
    ("facts", "remedy"),
    [
        ({"is_repeated": False, "may_skip": True}, Remedy.RETRY),
        ({"is_repeated": False, "may_skip": True, "can_retry": False}, Remedy.STOP_WITHOUT_RETRY),
        ({"is_repeated": True, "may_skip": True}, Remedy.SKIP),
        ({"is_repeated": True}, Remedy.STOP_AFTER_RETRY),
        ({"is_repeated": True, "can_retry": False}, Remedy.STOP_AFTER_RETRY),
        ({"is_repeated": False, "may_skip": True, "was_skipped": True}, Remedy.STOP_AFTER_SKIP),
    ],
)
def test_a_step_is_skipped_only_once_and_only_after_a_retry(facts, remedy):
    assert remedy_for(**facts) is remedy


def test_a_checksum_is_compared_with_the_first_of_its_own_group():
    first = {}
    assert unequal_replica(first, 3, [("a", 1)]) is None
    assert unequal_replica(first, 0, [("a", 1), ("b", 2)]) is None
    assert unequal_replica(first, 1, [("a", 1), ("b", 5)]) == ("b", 0)
