"""Communicators are aborted together, and with a deadline."""

import threading
from types import SimpleNamespace

import pytest

from holdfast.runtime.base.rank import abort as aborting


@pytest.fixture
def exits(monkeypatch):
    codes = []
    monkeypatch.setattr(aborting, "os", SimpleNamespace(_exit=codes.append))
    return codes


def abort_groups(*aborts):
    aborting.abort_all(lambda abort: abort(), aborts)


def test_aborts_that_wait_for_each_other_complete(exits):
    both = threading.Barrier(2, timeout=60)
    abort_groups(both.wait, both.wait)
    assert exits == []


def test_an_abort_that_hangs_ends_the_process(exits, monkeypatch):
    monkeypatch.setattr(aborting, "ABORT_S", 0.01)
    released = threading.Event()
    abort_groups(lambda: released.wait(60))
    released.set()
    assert exits == [1]


def test_an_abort_that_fails_ends_the_process(exits):
    abort_groups(lambda: 1 / 0)
    assert exits == [1]
