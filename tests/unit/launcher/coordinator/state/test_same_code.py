"""Ranks do not train together if they have imported different versions of a file."""

import json

import pytest

from holdfast.launcher.coordinator.state.join_checks import other_code, restart_unifies_code
from holdfast.proto.messages.rank import Join, RestartPolicy


def joins(*files, held=(), outdated=False):
    return {
        rank: Join(rank, 3, (rank,), {rank: frozenset(held)}, code=json.dumps(own), is_outdated=outdated and not rank)
        for rank, own in enumerate(files)
    }


def test_only_files_that_two_ranks_have_imported_are_compared():
    first = {"__main__": "1", "log.py": "2"}
    assert other_code(joins(first, {"__main__": "1"}, {"__main__": "1", "data.py": "3"})) == ""
    assert (
        other_code(joins(first, {"__main__": "1"}, {"log.py": "9"}))
        == "ranks 0 and 2 have different versions of log.py"
    )
    assert other_code(joins(first, {"__main__": "9"})).endswith("of the script")


@pytest.mark.parametrize(
    ("policy", "held", "outdated", "restarts"),
    [
        (RestartPolicy.REPLACE_ONE, [3], True, True),
        (RestartPolicy.REPLACE_ONE, [], True, False),
        (RestartPolicy.RESTART_ALL, [], True, True),
        (RestartPolicy.RESTART_ALL, [3], False, False),
    ],
)
def test_all_ranks_restart_only_after_an_edit_and_with_a_state_to_resume_from(policy, held, outdated, restarts):
    assert restart_unifies_code(joins({}, {}, held=held, outdated=outdated), policy) is restarts
