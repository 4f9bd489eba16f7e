"""What the monitor thread makes of real threads, sockets and gloo operations."""

import itertools
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from queue import SimpleQueue
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from holdfast.proto.lease import PAGE_BYTES, LeasePage, Phase
from holdfast.runtime.base import torch_compat
from holdfast.runtime.base.rank import tcp_traffic
from holdfast.runtime.base.rank.whereabouts import Locator, waits_in_torch
from holdfast.runtime.trainer.comm.mailbox import Mailbox, Message

from support.waiting import wait_for


@contextmanager
def observed(blocks, release, mailbox=None):
    """Run `blocks` in a thread, and yield a function that observes it once."""
    started = SimpleQueue()

    def train():
        started.put(Locator())
        blocks()

    thread = threading.Thread(target=train, daemon=True)
    thread.start()
    locator = started.get()
    locator.mailbox = mailbox
    try:
        yield lambda: locator.locate(sys._current_frames()[thread.ident], 1, Phase.WAITING if mailbox else Phase.SCRIPT)
    finally:
        release()
        thread.join()


@pytest.fixture
def groups():
    store = dist.HashStore()
    with ThreadPoolExecutor(2) as pool:
        backends = list(pool.map(lambda rank: dist.ProcessGroupGloo(store, rank, 2), range(2)))
    hook = getattr(torch._C._distributed_c10d, "FlightRecorderHook", None)
    if hook is None:  # Earlier backends record by themselves.
        yield backends
        return
    groups = [dist.ProcessGroup(store, rank, 2) for rank in range(2)]
    for group, backend in zip(groups, backends, strict=True):
        group._register_backend(torch.device("cpu"), dist.ProcessGroup.BackendType.GLOO, backend)
        group._set_default_backend(dist.ProcessGroup.BackendType.GLOO)
    hooks = [hook.attach(group, [0, 1]) for group in groups]
    yield groups
    for attached in hooks:
        attached.remove()


@pytest.fixture
def connection():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as near,
        server.accept()[0] as far,
    ):
        far.sendall(b"?")
        near.sendall(near.recv(1))
        far.recv(1)
        yield near, far


def test_a_wait_for_a_collective_is_found_in_the_flight_recorder(groups):
    first, second = (lambda group=group: group.allreduce([torch.ones(3)]).wait() for group in groups)
    with observed(first, second) as look:
        wait_for(lambda: look().waiting_s > 2, 60, "the wait")
        found = look()
    assert [(str(one), one.sizes) for one in found.collectives if not one.done][-1] == ("all_reduce 1", "[[3]]")
    assert found.line.startswith("test_whereabouts.py:")


def test_a_wait_for_a_receive_is_found_without_an_entry(groups):
    def receive():
        work = groups[0].recv([torch.ones(3)], 1, 0)
        work.wait()

    with observed(receive, lambda: groups[1].send([torch.ones(3)], 0, 0).wait()) as look:
        wait_for(lambda: look().waiting_s > 2, 60, "the wait")
        assert not look().interruptible


def test_a_pending_collective_does_not_make_another_wait_one_for_a_rank(groups):
    work = groups[0].barrier()
    downloaded = threading.Event()
    with observed(downloaded.wait, downloaded.set) as look:
        wait_for(lambda: look().call == "wait", 60, "the wait")
        found = [look() for _ in range(4)]
    groups[1].barrier().wait()
    work.wait()
    assert found[-1].pending
    assert not any(one.waiting_s for one in found)


def test_a_slow_transfer_is_not_a_wait(connection):
    near, far = connection
    mailbox = Mailbox(1)
    message = Message.signal()
    with observed(lambda: mailbox.wait(message), lambda: mailbox.finish(message), mailbox) as look:
        wait_for(lambda: look().waiting_s > 2, 60, "the wait")
        assert look().interruptible
        for sender, receiver in itertools.permutations((near, far)):
            sender.sendall(bytes(10_000))
            receiver.recv(10_000, socket.MSG_WAITALL)
        assert not look().waiting_s


def test_both_ends_of_a_connection_have_one_number(connection):
    with socket.create_server(("127.0.0.1", 0)) as server:
        before = tcp_traffic.connections().keys()
        with socket.create_connection(server.getsockname()), server.accept()[0]:
            assert len(tcp_traffic.connections().keys() - before) == 1


def test_whereabouts_apply_only_until_the_next_progress():
    page = LeasePage(memoryview(bytearray(PAGE_BYTES)))
    page.give_whereabouts(0, b"here")
    assert page.whereabouts == b"here"
    page.renew(1, Phase.SCRIPT)
    assert page.whereabouts == b""


@pytest.mark.parametrize(("module", "waits"), [(torch_compat.__name__, True), ("train", False)])
def test_a_patch_of_ddp_may_wait_for_a_pending_collective(module, waits):
    frame = eval("sys._getframe()", {"__name__": module, "sys": sys})
    assert waits_in_torch(frame, SimpleNamespace(pending=object())) is waits
