"""Buffers are allocated side by side, and on a spare before they are requested."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from holdfast.ckpt.memory import allocator, memfd
from holdfast.ckpt.parity.placement.place import place
from holdfast.ckpt.parity.placement.redundancy import HostInfo, Redundancy, SlotInfo
from holdfast.ckpt.parity.replacement_memory import replacement_buffers
from holdfast.ckpt.parity.store import parity_room
from holdfast.proto.errors import SnapshotError
from holdfast.proto.linux import lacks_seal

from support.waiting import wait_for

MIB = 1 << 20


def allocated(source, nbytes):
    fd = source.allocate(nbytes, reserve_bytes=0, node=None)
    try:
        assert not lacks_seal(fd)
        assert os.fstat(fd).st_blocks * 512 >= nbytes
        return os.fstat(fd).st_size
    finally:
        os.close(fd)


def test_a_request_allocates_only_what_the_prepared_memory_lacks():
    source = allocator.Allocator()
    source.prepare([4 * MIB, MIB, 2 * MIB, 1 << 49])
    wait_for(lambda: source.prepared_bytes == 7 * MIB, 120, "all that fits")
    assert [allocated(source, size) for size in (MIB, 3 * MIB)] == [MIB, 3 * MIB]
    assert source.awaited_bytes == 0
    assert allocated(source, 3 * MIB) == 3 * MIB
    assert (source.awaited_bytes, source.prepared_bytes) == (MIB, 0)


def test_buffers_that_fit_together_are_allocated_at_the_same_time(monkeypatch):
    together = threading.Barrier(3, timeout=120)
    monkeypatch.setattr(os, "posix_fallocate", lambda *_: together.wait())
    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(allocated, [allocator.Allocator()] * 3, [MIB] * 3)) == [MIB] * 3


def test_two_requests_are_not_admitted_to_the_same_memory(monkeypatch):
    source = allocator.Allocator()
    free = [3 * MIB]
    askers = set()

    def room(*_):
        askers.add(threading.get_ident())
        return memfd.Room(sum(free), "host")

    def fallocate(fd, start, nbytes):
        wait_for(lambda: len(askers) == 2, 120, "the other request")
        free.append(-nbytes)

    monkeypatch.setattr(allocator, "room", room)
    monkeypatch.setattr(memfd, "room", room)
    monkeypatch.setattr(os, "posix_fallocate", fallocate)
    monkeypatch.setattr(memfd, "allocate_huge", lambda fd, start, stop: start)
    with ThreadPoolExecutor(2) as pool:
        requests = [pool.submit(allocated, source, 2 * MIB) for _ in range(2)]
    assert {type(request.exception()) for request in requests} == {type(None), SnapshotError}


@pytest.mark.parametrize("replicas", [-1, 0])
def test_a_spare_has_room_for_any_host_with_its_parity_and_its_replicas_shares(replicas):
    slots = [SlotInfo(slot, slot // 2, size * MIB, replicas) for slot, size in enumerate([90, 10, 50, 50, 70])]
    placement = place(slots, [HostInfo(host, str(host)) for host in range(3)], Redundancy(1, 1), 1)
    prepared = sorted(replacement_buffers(placement, 3), reverse=True)
    for host in range(3):
        assert replacement_buffers(placement, host) == []
        needed = 2 * [parity_room(placement, host), *(slot.nbytes for slot in slots if slot.host == host)]
        needed += [slot.nbytes for slot in slots if slot.host != host and replicas == 0]
        assert all(prepared[index] > size for index, size in enumerate(sorted(needed, reverse=True)))
