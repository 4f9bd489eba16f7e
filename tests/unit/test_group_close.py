"""Closing a group never destroys gloo's group in the caller: its destructor blocks as long as an operation is stuck."""

from __future__ import annotations

import threading
import weakref
from typing import Any

import pytest
import torch

from holdfast.proto.errors import Fenced, PeerLost
from holdfast.runtime.comm.connection import Pairing
from holdfast.runtime.comm.group import GlooBackend, Group

TIMES = 300


class Backend:
    """Makes nothing."""

    def create(self, store: Any, rank: int, world_size: int) -> Any:
        raise NotImplementedError


def test_only_the_reaper_destroys_a_group_whether_it_is_closed_or_aborted_first() -> None:
    destroyed: list[str] = []
    ended = threading.Semaphore(0)

    class ProcessGroup:
        def __del__(self) -> None:
            destroyed.append(threading.current_thread().name)
            ended.release()

    for number in range(TIMES):
        group = Group(generation=1, rank=0, world_size=2, backend=Backend(), ask=lambda who: None)  # type: ignore[arg-type]
        group._process_group = ProcessGroup()
        monitor = threading.Thread(target=group.abort, args=(Fenced(2, "test"),))
        if number % 2:
            monitor.start()
        group.close()
        if number % 2:
            monitor.join()
    for _ in range(TIMES):
        assert ended.acquire(timeout=10.0)
    assert set(destroyed) == {"holdfast-reaper"}


def test_the_error_of_an_operation_does_not_keep_the_process_group_from_the_reaper() -> None:
    class Broken:
        @staticmethod
        def send(*_: object) -> None:
            raise RuntimeError("Connection closed by peer")

    group = Group(generation=1, rank=0, world_size=2, backend=None, ask=print)  # type: ignore[arg-type]
    group._process_group, group._connections[1] = Broken(), Pairing(list)
    group._connections[1]._stands = True
    alive = weakref.ref(group._process_group)
    with pytest.raises(PeerLost) as kept:
        group.isend(torch.zeros(1), 1, 0)
    group.close()
    assert group._reaper.wait(30)
    assert alive() is None, kept


def test_a_receive_that_an_error_left_behind_does_not_make_gloo_spin_for_ever() -> None:
    one, other = groups = [
        Group(generation=1, rank=rank, world_size=2, backend=GlooBackend("127.0.0.1"), ask=print) for rank in (0, 1)
    ]
    addresses = {group.rank: group.open() for group in groups}
    for group in groups:
        group.form((0, 1), addresses)
    for _ in range(3):  # until the connection stands
        works = one.irecv(torch.zeros(1), 1, 0), other.isend(torch.zeros(1), 0, 0)
        one.wait(works[0])
        other.wait(works[1])
    del works
    assert not one._unfinished
    one.irecv(torch.zeros(1), 1, 0)
    other.wait(other.isend(torch.ones(1), 0, 0))
    for group in groups:
        group.close()
    assert all(group._reaper.wait(20) for group in groups)
