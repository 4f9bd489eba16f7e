"""The data plane over torch.distributed, with ranks as threads: on the accelerator's backend, and on gloo."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from holdfast.proto.errors import ConfigError, Fenced, PeerLost, ProtocolViolation
from holdfast.runtime.comm import communicator
from holdfast.runtime.comm.backends import NcclBackends, PluginBackends, backends_of, choose_transport
from holdfast.runtime.comm.communicator import Communicators

from support.network import Network
from support.waiting import wait_for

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
    for src in range(size):
        if group.rank == src:
            group.tensors.isend(torch.full((1,), src + 1.0, device=device), (src + 1) % size, 0)
        elif group.rank == (src + 1) % size:
            group.wait(group.tensors.irecv(received, src, 0))
    group.tensors.confirm()
    return received.item()


def exchange(group, peer):
    """Start to swap two tensors of odd sizes with `peer`."""
    device = group.tensors.device
    sent = [torch.full((3,), group.rank + 1, dtype=dtype, device=device) for dtype in (torch.int8, torch.float32)]
    received = [torch.full_like(tensor, -1) for tensor in sent]
    return group.tensors.exchange(peer, sent, received), received


def exchanged(group, device):
    work, received = exchange(group, 1 - group.rank)
    group.wait(work)
    group.tensors.confirm()
    return {value for tensor in received for value in tensor.tolist()}


def test_opposite_transfers_are_one_operation(kind):
    with network_on(kind, 2) as network:
        assert on_all(network.form(), exchanged) == [{2}, {1}]


def test_the_simulated_gpu_runs_the_code_for_nccl_and_also_serves_as_a_plugin(sim):
    assert type(backends_of("simccl", "")) is NcclBackends
    with network_on("sim", 2) as network:
        for pool in network.pools.values():
            pool._backends = PluginBackends("simccl")
        assert on_all(network.form(), exchanged) == [{2}, {1}]


def test_the_simulated_gpu_deadlocks_on_crossed_orders_and_blocks_serial_aborts(sim):
    from support.simulated_gpu.process_group import PEER_BYTES

    with network_on("sim", 3) as network, ThreadPoolExecutor(1) as thread:
        on_all(network.form(), ring)
        tensors, works = [torch.zeros(1, device=f"sim:{rank}") for rank in range(3)], []
        for rank, pool in network.pools.items():  # Every rank sends first, on another communicator than it receives.
            for name, peer in (("send", (rank + 1) % 3), ("recv", (rank - 1) % 3)):
                backend = pool._kept[min(rank, peer), max(rank, peer)].backend
                works.append(getattr(backend, name)([tensors[rank]], int(peer > rank)))
        before = sim.memory_used(0)
        aborted = thread.submit(network.pools[0]._kept[0, 2].backend.abort)
        try:
            with pytest.raises(TimeoutError):
                aborted.result(0.5)
            assert not any(work.is_completed() for work in works)
        finally:
            network.close()
        assert before - sim.memory_used(0) == 2 * PEER_BYTES


def test_the_second_nccl_backend_connects_on_the_ranks_own_device(sim, monkeypatch):
    monkeypatch.setattr(torch.distributed, "ProcessGroupNCCL2", torch.distributed.ProcessGroupNCCL, raising=False)
    with network_on("sim", 3) as network:
        assert on_all(network.form(), ring) == [3, 1, 2]
        assert {one.backend._stream.device.index for one in network.pools[2]._kept.values()} == {2}


def test_a_message_of_another_size_is_an_error_and_not_a_hang(kind):
    with network_on(kind, 2) as network:
        first, second = groups = network.form()
        on_all(groups, ring)
        first.tensors.isend(torch.zeros(2, device=first.tensors.device), 1, 0)
        with pytest.raises(ProtocolViolation, match="sent 8 bytes where 12 were expected"):
            second.tensors.irecv(torch.zeros(3, device=second.tensors.device), 0, 0)


def test_all_gather_takes_parts_of_different_sizes(kind):
    def work(group, device):
        parts = {rank: torch.full((2 * rank,), float(rank == group.rank) * rank, device=device) for rank in group.ranks}
        group.wait(group.tensors.all_gather([parts[group.rank]], {r: [t] for r, t in parts.items() if r != group.rank}))
        return [part.tolist() for part in parts.values()]

    with network_on(kind, 3) as network:
        assert on_all(network.form(), work) == [[[], [1, 1], [2, 2, 2, 2]]] * 3


def test_idle_links_between_survivors_are_kept(kind):
    with network_on(kind, 3) as network:
        assert on_all(network.form(), ring) == [3, 1, 2]
        network.replace(2)
        assert on_all(network.form(), ring) == [3, 1, 2]
        assert [pool.created for pool in network.pools.values()] == [3, 3, 2]  # all but the link from 0 to 1 are new


def test_routes_of_one_time_transfers_and_of_earlier_plans_are_freed(kind):
    def once(group, device):
        found = exchanged(group, device)
        group.tensors.disconnect(1 - group.rank)
        return found

    with network_on(kind, 2) as network:
        groups = network.form()
        assert on_all(groups, once) == [{2}, {1}]
        assert not network.pools[0]._kept
        assert on_all(groups, exchanged) == [{2}, {1}]
        on_all(network.form(), lambda group, device: group.tensors.connect([]))
        assert not network.pools[0]._kept


@pytest.mark.parametrize("end", ["fence", "close"])
def test_an_aborted_operation_is_never_confirmed_and_delivers_no_garbage(kind, end):
    with network_on(kind, 3) as network:
        first, *_ = groups = network.form()
        on_all(groups, ring)
        work, received = exchange(first, 1)  # The peers never join these, so each abort waits for the other kernel.
        exchange(first, 2)
        if end == "fence":
            first.abort(Fenced(2, "a rank was lost"))
        first.shut_down()
        assert not any(thread.is_alive() for thread in first.tensors.connections._threads)
        if kind != "cpu":
            first.wait(work)  # only the stream waits
        with pytest.raises(Fenced if end == "fence" else PeerLost):
            first.tensors.confirm()
        assert [tensor.tolist() for tensor in received] == [[-1 if kind == "cpu" else 0] * 3] * 2
        assert on_all(network.form(), ring) == [3, 1, 2]


def test_data_is_not_confirmed_if_the_senders_part_was_aborted(kind):
    """With NCCL, the receiver's kernel can then complete without an error."""
    with network_on(kind, 2) as network, ThreadPoolExecutor(1) as thread:
        sender, receiver = groups = network.form()
        on_all(groups, ring)
        sender.tensors.isend(torch.ones(1, device=sender.tensors.device), 1, 0)
        receiver.wait(receiver.tensors.irecv(torch.zeros(1, device=receiver.tensors.device), 0, 0))
        receiver.tensors.confirm()
        confirmed = thread.submit(receiver.tensors.confirm, [0])
        sender.abort(Fenced(2, "a rank was lost"))
        with pytest.raises(Fenced):
            sender.tensors.confirm([1])
        wait_for(lambda: receiver.mailbox.is_awaited, 30.0)
        receiver.close()
        with pytest.raises(PeerLost):
            confirmed.result(30)


def test_a_failed_link_ends_a_wait_for_the_device_while_the_sockets_stay_up(sim):
    with network_on("sim", 2) as network:
        groups = network.form()
        on_all(groups, ring)
        network.pools[0]._kept[0, 1].backend.drop_link()
        with pytest.raises(PeerLost, match=r"between ranks \[0, 1\]: NCCL reports COMM_ERROR"):
            on_all(groups, ring)
        assert on_all(network.form(), ring) == [2, 1]


def test_a_communicator_that_is_connecting_is_abandoned_and_freed_later(sim, monkeypatch):
    from support.simulated_gpu import process_group

    stuck, released = [], threading.Event()
    with network_on("sim", 2) as network, ThreadPoolExecutor(1) as thread:
        with monkeypatch.context() as patch:
            patch.setattr(process_group.hooks, "connect", lambda backend: (stuck.append(backend), released.wait()))
            first = thread.submit(on_all, network.form(), ring)
            wait_for(lambda: len(stuck) == 2, 30.0)
        assert on_all(network.form(), ring) == [2, 1]
        assert isinstance(first.exception(30), PeerLost)
        released.set()
    wait_for(lambda: not process_group.connected & {*stuck}, 30.0)


def test_a_transfer_follows_the_kernels_that_were_queued_before_it(sim):
    with network_on("sim", 2) as network:
        first, second = groups = network.form()
        on_all(groups, ring)
        sent, received = torch.zeros(1, device="sim:0"), torch.zeros(1, device="sim:1")
        assert (sent.item(), received.item()) == (0, 0)
        with sim.lag(60_000):
            sent.add_(5)
            received.fill_(-1)
            first.tensors.isend(sent, 1, 0)
            second.wait(second.tensors.irecv(received, 0, 0))
            on_all(groups, lambda group, device: group.tensors.confirm())
            assert (received.item(), sent.item()) == (5, 5)


def test_a_backend_that_always_fails_ends_in_one_error(kind, monkeypatch):
    def refuse(*arguments):
        raise RuntimeError("no usable network interface\ndetails")

    with network_on(kind, 2) as network:
        for pool in network.pools.values():
            monkeypatch.setattr(pool._backends, "create", refuse)
        for _ in range(communicator.FAILURES_MAX):
            with pytest.raises(PeerLost, match="no usable network interface"):
                on_all(network.form(), ring)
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
