"""Only the replacement of one rank among several changes how torch creates process groups."""

import sys
from types import SimpleNamespace

import pytest

from holdfast.launcher.agent.forkserver.lazy_groups import connect_groups_lazily
from holdfast.proto import env


@pytest.fixture
def c10d(monkeypatch):
    """Stands in for a release of torch that has only the first backend for NCCL, in a replacement."""

    def create(size, device_id=None, group_desc=None):
        return SimpleNamespace(bound_device_id=device_id, connects=device_id is not None, name=group_desc), "store"

    module = SimpleNamespace(_new_process_group_helper=create)
    monkeypatch.setitem(sys.modules, "torch.distributed.distributed_c10d", module)
    monkeypatch.setenv(env.REPLACES_ONE, "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    return module


def test_a_replacements_group_gets_no_device_to_connect_on(c10d):
    connect_groups_lazily()
    unbound = SimpleNamespace(bound_device_id=None, connects=False, name="own"), "store"
    assert c10d._new_process_group_helper(2, "cuda:1", "own") == unbound
    assert c10d._new_process_group_helper(2, device_id="cuda:1", group_desc="own") == unbound


def test_the_second_backend_keeps_the_scripts_options_and_connects_lazily(c10d):
    c10d._nccl2_options = lambda given: given
    connect_groups_lazily()
    options = SimpleNamespace(lazy_init=False, is_high_priority_stream=True)
    assert vars(c10d._nccl2_options(options)) == {"lazy_init": True, "is_high_priority_stream": True}


@pytest.mark.parametrize("process", ["first rank", "only rank"])
def test_other_processes_keep_torchs_functions(process, c10d, monkeypatch):
    if process == "first rank":
        monkeypatch.delenv(env.REPLACES_ONE)
    else:
        monkeypatch.setenv("WORLD_SIZE", "1")
    before = dict(vars(c10d))
    connect_groups_lazily()
    assert vars(c10d) == before
