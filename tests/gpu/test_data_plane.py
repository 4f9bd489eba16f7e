"""The data plane over torch.distributed, with ranks as threads: on the accelerator's backend, and on gloo."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from holdfast.proto.errors import ConfigError, Fenced, PeerLost, ProtocolViolation
from holdfast.runtime.comm import communicator
from holdfast.runtime.comm.backends import backends_of, choose_transport
from holdfast.runtime.comm.communicator import Communicators

from support.network import Network

CPU = torch.device("cpu")


@contextlib.contextmanager
def network_on(kind, ranks):
    if kind != "cpu" and torch.accelerator.device_count() < ranks:
        pytest.skip(f"needs {ranks} GPUs")

    def pool(rank):
        device = CPU if kind == "cpu" else torch.device(kind, rank)
        name = choose_transport("gloo" if kind == "cpu" else "nccl", device, shared_device=False)
        return Communicators(backends_of(name, "127.0.0.1"), device)

    network = Network(ranks, pool)
    try:
        yield network
    finally:
        network.close()


@pytest.fixture(params=["accelerator", "gloo"])
def kind(request, device_type):
    return "cpu" if request.param == "gloo" else device_type


def on_all(groups, work):
    with ThreadPoolExecutor(len(groups)) as threads:
        futures = [threads.submit(work, group, group.tensors.device) for group in groups]
        try:
            return [future.result(timeout=60) for future in futures]
        except BaseException:
            for group in groups:
                group.close()
            raise


def ring(group, device):
    """Pass a number to the next rank."""
    size, received = len(group.ranks), torch.zeros(1, device=device)
    works = [group.tensors.irecv(received, (group.rank - 1) % size, 0)]
    works.append(group.tensors.isend(torch.full((1,), group.rank + 1.0, device=device), (group.rank + 1) % size, 0))
    for work in works:
        group.wait(work)
    return received.item()


def test_messages_match_by_tag_and_a_send_completes_before_its_receive_is_posted(kind):
    def work(group, device):
        for tag in (1, 2, 3):
            group.wait(
                group.tensors.isend(
                    torch.full((tag, 1000), 10.0 * group.rank + tag, device=device), 1 - group.rank, tag
                )
            )
        received = {tag: torch.zeros(tag, 1000, device=device) for tag in (3, 1, 2)}
        for tag, tensor in received.items():
            group.wait(group.tensors.irecv(tensor, 1 - group.rank, tag))
        return {tag: set(tensor.flatten().tolist()) for tag, tensor in received.items()}

    with network_on(kind, 2) as network:
        assert on_all(network.form(), work) == [{tag: {first + tag} for tag in (1, 2, 3)} for first in (10, 0)]


def test_a_message_of_another_size_is_an_error_and_not_a_hang(kind):
    with network_on(kind, 2) as network:
        first, second = network.form()
        work = second.tensors.irecv(torch.zeros(3, device=second.tensors.device), 0, 0)
        first.wait(first.tensors.isend(torch.zeros(2, device=first.tensors.device), 1, 0))
        with pytest.raises(ProtocolViolation, match="sent 8 bytes where 12 were expected"):
            second.wait(work)


def test_all_gather_takes_parts_of_different_sizes(kind):
    def work(group, device):
        parts = {rank: torch.full((2 * rank,), float(rank == group.rank) * rank, device=device) for rank in group.ranks}
        group.wait(group.tensors.all_gather(parts[group.rank], {r: t for r, t in parts.items() if r != group.rank}))
        return [part.tolist() for part in parts.values()]

    with network_on(kind, 3) as network:
        assert on_all(network.form(), work) == [[[], [1, 1], [2, 2, 2, 2]]] * 3


def test_idle_links_between_survivors_are_kept(kind):
    with network_on(kind, 3) as network:
        assert on_all(network.form(), ring) == [3, 1, 2]
        network.replace(2)
        assert on_all(network.form(), ring) == [3, 1, 2]
        assert [pool.created for pool in network.pools.values()] == [3, 3, 2]  # all but the link from 0 to 1 are new


@pytest.mark.parametrize("end", ["fence", "close"])
def test_an_aborted_collective_raises_and_delivers_nothing(kind, end, monkeypatch):
    def gather(group, device):
        theirs = torch.zeros(4, device=device)
        return group.tensors.all_gather(torch.ones(4, device=device), {1 - group.rank: theirs}), theirs

    def completed(group, device):
        work, theirs = gather(group, device)
        group.wait(work)
        return theirs.tolist()

    with network_on(kind, 2) as network:
        groups = network.form()
        assert on_all(groups, completed) == [[1] * 4] * 2
        launched, run = threading.Event(), communicator.Communicator.run
        monkeypatch.setattr(
            communicator.Communicator,
            "run",
            lambda self, operation, *rest: run(self, lambda backend: (operation(backend), launched.set())[0], *rest),
        )
        work, theirs = gather(groups[0], groups[0].tensors.device)  # rank 1 never joins it
        assert launched.wait(30)
        if end == "fence":
            groups[0].abort(Fenced(2, "a rank was lost"))
        groups[0].shut_down()
        assert not any(channel.thread.is_alive() for channel in groups[0].tensors._channels.values())
        with pytest.raises(Fenced if end == "fence" else PeerLost):
            groups[0].wait(work)
        assert theirs.tolist() == [0] * 4
        if kind != "cpu":  # it has confirmed only the first collective, so no peer trusts the aborted one
            (channel,) = groups[0].tensors._channels.values()
            assert channel.store.get("completed/0") == b"1"
        assert on_all(network.form(), completed) == [[1] * 4] * 2


def test_data_is_not_delivered_if_the_senders_part_was_aborted(device_type, monkeypatch):
    """With NCCL, the receiver's kernel can then complete without an error."""
    with network_on(device_type, 2) as network:
        sender, receiver = network.form()
        received, run = threading.Event(), communicator.Communicator.run

        def aborted_on_the_sender(self, operation, ready, mailbox):
            run(self, operation, ready, mailbox)
            if mailbox is sender._mailbox:
                raise PeerLost("the operation was aborted")
            received.set()

        monkeypatch.setattr(communicator.Communicator, "run", aborted_on_the_sender)
        work = receiver.tensors.irecv(torch.zeros(1, device=receiver.tensors.device), 0, 0)
        sender.tensors.isend(torch.ones(1, device=sender.tensors.device), 1, 0)
        assert received.wait(30)
        receiver.shut_down()
        with pytest.raises(PeerLost):
            receiver.wait(work)


def test_a_transfer_follows_the_kernels_that_were_queued_before_it(sim):
    with network_on("sim", 2) as network:
        first, second = groups = network.form()
        on_all(groups, ring)
        sent, received = torch.zeros(1, device="sim:0"), torch.zeros(1, device="sim:1")
        assert (sent.item(), received.item()) == (0, 0)
        with sim.lag(60_000):
            sent.add_(5)
            received.fill_(-1)
            works = second.tensors.irecv(received, 0, 0), first.tensors.isend(sent, 1, 0)
            second.wait(works[0])
            assert (received.item(), sent.item()) == (5, 5)


def test_a_backend_that_always_fails_ends_in_one_error(kind, monkeypatch):
    def refuse(*arguments):
        raise RuntimeError("no usable network interface\ndetails")

    with network_on(kind, 2) as network:
        for pool in network.pools.values():
            monkeypatch.setattr(pool._backends, "create", refuse)
        for _ in range(communicator.FAILURES_MAX):
            first, _ = network.form()
            with pytest.raises(PeerLost, match="no usable network interface"):
                first.wait(first.tensors.isend(torch.zeros(1, device=first.tensors.device), 1, 0))
        with pytest.raises(ConfigError, match=r"interface; correct its settings, or pass --transport sockets"):
            network.form()


def test_the_transport_follows_the_device(device_type):
    gpu = torch.device(device_type, 0)
    assert choose_transport("auto", CPU, shared_device=False) == "sockets"
    assert choose_transport("auto", gpu, shared_device=True) == "sockets"
    assert choose_transport("auto", gpu, shared_device=False) == {"cuda": "nccl", "sim": "simccl"}[device_type]
    for name, device in (("gloo", gpu), ("nccl", CPU)):
        with pytest.raises(ConfigError, match=f"--transport {name} sends"):
            choose_transport(name, device, shared_device=False)
