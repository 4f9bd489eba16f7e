"""What a restart takes from the rank's earlier processes: the time of a fresh start."""

import pytest

from holdfast.launcher.agent.ranks.spawner import import_patience_s


@pytest.mark.parametrize(("first_hello", "patience_s"), [(None, 60), (103, 10), (125, 25), (900, 60)])
def test_the_wait_for_the_fork_server_is_as_long_as_the_first_start(first_hello, patience_s):
    assert import_patience_s(100, first_hello) == patience_s
