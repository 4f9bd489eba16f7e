"""Messages between ranks over real sockets: delivery, changes of generation, and interrupted waits."""

import os
import random
import socket
import struct
import subprocess
import sys
import textwrap
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue

import pytest
import torch

from holdfast.proto.errors import Fenced, PeerLost, ProtocolViolation
from holdfast.proto.net.address import split
from holdfast.runtime.trainer.comm import endpoint, mailbox
from holdfast.runtime.trainer.comm.endpoint import INLINE_BYTES, SECRET_BYTES
from holdfast.runtime.trainer.comm.group import Group

from support.network import Network
from support.variants import sample_size


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Iterator[Network]:
    monkeypatch.setattr(mailbox, "WAIT_S", 30.0)
    made = Network(4)
    yield made
    made.close()


def cross(sender: Group, receiver: Group, tensor: torch.Tensor, tag: int = 0) -> torch.Tensor:
    found = torch.empty_like(tensor)
    sent = sender.isend(tensor, receiver.rank, tag)
    receiver.wait(receiver.irecv(found, sender.rank, tag))
    sender.wait(sent)
    return found


def all_to_all(groups: list[Group]) -> None:
    for one in groups:
        for other in groups:
            said = torch.tensor([one.generation, one.rank, other.rank])
            assert one is other or cross(one, other, said).equal(said)


@pytest.mark.parametrize(
    "tensor",
    [
        torch.tensor(3.5),
        torch.empty(0, 3),
        torch.tensor([True, False]),
        torch.arange(6).bfloat16().view(2, 3),
        torch.arange(4.0).requires_grad_(),
        torch.arange(8.0)[3:5],
        torch.arange(8.0)[3::9],
        torch.tensor([1 + 2j]).conj(),
        torch.arange(INLINE_BYTES * 8),
    ],
    ids=lambda tensor: f"{tensor.dtype}{list(tensor.shape)}",
)
def test_a_tensor_arrives_as_it_was_sent(network: Network, tensor: torch.Tensor) -> None:
    one, other, *_ = network.form()
    assert cross(one, other, tensor).equal(tensor)


def test_messages_are_matched_by_sender_and_tag_in_their_order_whichever_end_comes_first(network: Network) -> None:
    one, two, three, _ = network.form()
    found = torch.zeros(5, 1)
    early = three.irecv(found[0], 0, 7)
    for group, value, tag in ((two, 4.0, 7), (one, 3.0, 8), (one, 0.5, 7), (one, 1.0, 7), (one, 2.0, 7)):
        group.wait(group.isend(torch.tensor([value]), 2, tag))
    late = [three.irecv(found[at], src, tag) for at, src, tag in ((1, 0, 7), (2, 0, 7), (3, 0, 8), (4, 1, 7))]
    for work in (*reversed(late), early):
        three.wait(work)
    assert found.flatten().tolist() == [0.5, 1.0, 2.0, 3.0, 4.0]


@pytest.mark.parametrize("size", [2, 4])
def test_a_message_of_another_size_is_an_error(network: Network, size: int) -> None:
    one, other, *_ = network.form()
    work = other.irecv(torch.zeros(3), 0, 0)
    one.isend(torch.zeros(size), 1, 0)
    with pytest.raises(ProtocolViolation, match=f"rank 0 sent {4 * size} bytes where 12 were expected"):
        other.wait(work)


@pytest.mark.parametrize("elements", [1, INLINE_BYTES])
def test_a_flip_anywhere_in_a_message_ends_the_generation_and_names_the_link(
    network: Network, monkeypatch: pytest.MonkeyPatch, elements: int
) -> None:
    send = endpoint._Connection.send
    sent = torch.ones(elements)
    for byte in (0, 8, 12, 19, 20, 28, -1):  # each field of the header, and the data

        def flipped(self, box, header, message, byte=byte):
            wire = bytearray(header + message.data.tobytes())
            wire[byte] ^= 1
            message.data = torch.frombuffer(wire, dtype=torch.uint8)[len(header) :].numpy()
            send(self, box, bytes(wire[: len(header)]), message)

        _, one, other, _ = network.form()
        with monkeypatch.context() as patched:
            patched.setattr(endpoint._Connection, "send", flipped)
            with pytest.raises(PeerLost, match="data from rank 1 to rank 2 arrived damaged"):
                cross(one, other, sent)
        network.replace(2)
    assert cross(*network.form()[1:3], sent).equal(sent)


def test_after_a_failure_only_the_connections_of_the_new_process_are_made(network: Network) -> None:
    all_to_all(network.form())
    network.replace(2)
    all_to_all(network.form())
    all_to_all(network.form())
    assert [end.connects for end in network.ends.values()] == [3 + 1, 3 + 1, 3, 3 + 1]


def test_a_message_of_an_older_generation_is_never_received(network: Network) -> None:
    old, other, *_ = network.form()
    cross(old, other, torch.zeros(1))
    other.close()
    network.groups[1] = Group(network.ends[1], 2, links=[0])
    old.wait(old.isend(torch.tensor([1.0]), 1, 0))  # this rank learns late that the generation has ended
    old.close()
    new = Group(network.ends[0], 2, links=[1])
    assert cross(new, network.groups[1], torch.tensor([2.0])).item() == 2.0
    assert network.ends[0].connects == 1


@pytest.mark.parametrize("seed", range(sample_size(1, 2)))
def test_generations_that_end_in_the_midst_of_messages_leave_nothing_behind(network: Network, seed: int) -> None:
    draw = random.Random(seed)
    for _ in range(40):
        groups = network.form()
        all_to_all(groups)
        for _ in range(6):
            one, other = draw.sample(groups, 2)
            stale = torch.full((draw.choice([3, 3, 1 << 14, 1 << 20]),), -1)
            if draw.random() < 0.5:
                other.irecv(torch.empty_like(stale), one.rank, 1)
            one.isend(stale, other.rank, 0 if len(stale) == 3 else 1)
        if draw.random() < 0.2:
            network.replace(draw.randrange(4))


def test_a_connection_that_broke_while_idle_is_reopened(network: Network) -> None:
    one, other, *_ = network.form()
    cross(one, other, torch.zeros(1))
    sock = network.ends[0]._outgoing[1]._socket
    with network.ends[1]._changed:  # a reader may deliver before it is listed
        _listener, theirs = network.ends[1]._reading
    theirs.shutdown(socket.SHUT_RDWR)
    assert sock is not None
    assert sock.recv(1) == b""
    one, other, *_ = network.form()
    assert cross(one, other, torch.ones(1)).item() == 1.0


def test_ending_a_generation_wakes_waiting_threads(network: Network) -> None:
    group = network.form()[0]
    with ThreadPoolExecutor() as pool:
        waits = [pool.submit(group.wait, group.irecv(torch.zeros(1), src, 0)) for src in (1, 2)]
        group.abort(Fenced(2, "test"))
        assert [type(wait.exception(10)) for wait in waits] == [Fenced, Fenced]
    with pytest.raises(Fenced):
        group.isend(torch.zeros(1), 1, 0)


def test_what_a_rank_sent_before_it_ended_arrives_and_waiting_for_more_raises(network: Network) -> None:
    one, other, third, _ = network.form()
    one.wait(one.isend(torch.ones(1), 1, 0))
    network.replace(0)
    with pytest.raises(PeerLost, match="from rank 0: connection closed"):
        other.wait(other.irecv(torch.zeros(1), 0, 1))
    other.wait(other.irecv(found := torch.zeros(1), 0, 0))
    assert found.item() == cross(third, other, found).item() == 1.0


def test_a_rank_that_cannot_be_reached_ends_the_generation(network: Network) -> None:
    group = network.form()[0]
    waited = group.irecv(torch.zeros(1), 2, 0)
    network.replace(1)
    group.isend(torch.zeros(1), 1, 0)
    with pytest.raises(PeerLost, match="to rank 1"):
        group.wait(waited)


def test_an_address_is_asked_for_and_the_answer_of_an_older_generation_does_not_count(network: Network) -> None:
    network.form()
    other, asked = network.form()[1], SimpleQueue[tuple[int, ...]]()
    one = Group(network.ends[0], 2, ask=asked.put)
    one.deliver(1, {1: network.ends[3].address})
    one.isend(torch.ones(1), 1, 0)
    assert asked.get(timeout=120) == (1,)
    one.deliver(2, {1: network.ends[1].address})
    other.wait(other.irecv(torch.zeros(1), 0, 0))


def test_links_are_kept_until_a_step_shows_which_are_used(network: Network) -> None:
    group = Group(network.ends[0], 1, links=(1, 2))
    group.irecv(torch.zeros(1), 3, 0)
    assert group.links == (1, 2, 3)
    group.reduce(torch.zeros(1), torch.add)
    assert group.links == (3,)


@pytest.mark.parametrize("ranks", [1, 2, 3, 7, 8])
def test_allgather_bytes_reaches_all_ranks_and_sends_equal_values_once(
    ranks: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    said = [[b"a" * 10_000, b"b" * 10_000, b""][rank % 3] for rank in range(ranks)]
    network, sent, isend = Network(ranks), list[int](), Group.isend
    monkeypatch.setattr(Group, "isend", lambda *given: (sent.append(given[1].nbytes), isend(*given))[1])
    with ThreadPoolExecutor(ranks) as pool:
        heard = list(pool.map(Group.allgather_bytes, network.form(), said))
    network.close()
    assert heard == [dict(enumerate(said))] * ranks
    assert sum(size // 10_000 for size in sent) == sum(len({*said} - {b"", own}) for own in said)


def test_a_sender_without_the_secret_is_ignored(network: Network) -> None:
    one, other, *_ = network.form()
    with socket.create_connection(split(network.ends[1].address[SECRET_BYTES:].decode()), 10) as stranger:
        stranger.sendall(bytes(SECRET_BYTES) + struct.pack("<IQIQf", 0, 1, 0, 4, 13.0))
        with pytest.raises(ConnectionError):
            stranger.recv(1)
    assert cross(one, other, torch.ones(1)).item() == 1.0


@pytest.mark.job
def test_a_scripts_default_timeout_does_not_affect_holdfasts_sockets_even_after_a_fork() -> None:
    script = """
        import os, socket, torch
        from support.network import Network
        from holdfast.runtime.base.rank.fork_hooks import install_fork_hooks
        socket.setdefaulttimeout(5.0)
        install_fork_hooks()
        network = Network(2)
        one, other = network.form()
        one.isend(torch.zeros(1), 1, 0)
        other.wait(other.irecv(torch.zeros(1), 0, 0))
        os.waitpid(os.fork() or os._exit(0), 0)
        with network.ends[1]._changed:
            ours = network.ends[0]._outgoing[1]._socket, list(network.ends[1]._reading)[1]
        assert all(sock.gettimeout() is None and os.get_blocking(sock.fileno()) for sock in ours)
    """
    text = textwrap.dedent(script)
    subprocess.run([sys.executable, "-c", text], check=True, timeout=120)


def test_a_rank_that_cannot_start_a_thread_for_a_connection_reports_it_and_accepts_the_next(
    network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, other, *_ = network.form()
    start = threading.Thread.start

    def refused(thread: threading.Thread) -> None:
        if thread.name == "holdfast-receive":
            raise RuntimeError("can't start new thread")
        start(thread)

    with monkeypatch.context() as patched:
        patched.setattr(threading.Thread, "start", refused)
        with pytest.raises(PeerLost, match="cannot accept a connection: can't start new thread"):
            cross(one, other, torch.zeros(1))
    network.replace(0)
    all_to_all(network.form())


def test_no_thread_and_no_descriptor_is_left() -> None:
    threads, files = set(threading.enumerate()), set(os.listdir("/proc/self/fd"))
    network = Network(3)
    all_to_all(network.form())
    network.close()
    for thread in set(threading.enumerate()) - threads:
        thread.join(120)
    assert set(threading.enumerate()) <= threads
    assert set(os.listdir("/proc/self/fd")) <= files
