"""The data plane over torch.distributed, with ranks as threads: on the accelerator's backend, and on gloo."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from holdfast.proto.errors import ConfigError, Fenced, PeerLost, ProtocolViolation
from holdfast.runtime.base.compat.torch_table import TORCH
from holdfast.runtime.trainer.comm import communicator
from holdfast.runtime.trainer.comm.backends import backends_of, choose_transport
from holdfast.runtime.trainer.comm.communicator import Communicators

from support.gpus import require_gpus
from support.launches import Launches
from support.network import Network
from support.waiting import wait_for

CPU = torch.device("cpu")


@contextlib.contextmanager
def network_on(kind, ranks):
    if kind != "cpu":
        require_gpus(ranks, "the ranks are threads, and NCCL lets only processes share a GPU")

    def pool(rank):
        device = CPU if kind == "cpu" else torch.device(kind, rank)
        name = choose_transport("gloo" if kind == "cpu" else "nccl", device, shared_device=False)
        return Communicators(backends_of(name, "127.0.0.1"), device)

    network = Network(ranks, pool)
    try:
        yield network
    finally:
        network.close()


def select_second_backend(monkeypatch):
    """From torch 2.16 on, that backend has the name of the first. From 2.15 on, it takes the device."""
    second = getattr(torch.distributed, "ProcessGroupNCCL2", None) or pytest.skip("needs torch's second NCCL backend")

    def create(store, rank, size, options, device_id):
        assert device_id.index == torch.cuda.current_device()
        bound = {"device_id": device_id} if TORCH.at_least("2.15") else {}
        return second(store, rank, size, options, **bound)

    create.Options = torch.distributed.ProcessGroupNCCL.Options
    for name in () if second is torch.distributed.ProcessGroupNCCL else ("ProcessGroupNCCL", "ProcessGroupNCCL2"):
        monkeypatch.setattr(torch.distributed, name, create)


@pytest.fixture(params=["nccl", "nccl2", "gloo"])
def kind(request, monkeypatch):
    if request.param == "nccl2":
        select_second_backend(monkeypatch)
    return "cpu" if request.param == "gloo" else "cuda"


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


def test_a_backend_that_another_package_has_registered_carries_tensors(monkeypatch):
    def create(store, rank, size, timeout):
        return torch.distributed.ProcessGroupNCCL(store, rank, size)

    plugin = torch.distributed.Backend._BackendPlugin(create, False)
    monkeypatch.setitem(torch.distributed.Backend._plugins, "VENDOR", plugin)
    with network_on("cuda", 2) as network:
        for pool in network.pools.values():
            pool._backends = backends_of("vendor", "")
        assert on_all(network.form(), exchanged) == [{2}, {1}]


def test_the_mock_deadlocks_on_crossed_orders_and_blocks_serial_aborts(mock):
    with network_on("cuda", 3) as network, ThreadPoolExecutor(1) as thread:
        on_all(network.form(), ring)
        works = []
        for rank, pool in network.pools.items():  # Every rank begins with another communicator.
            for peer in ((rank + 1) % 3, (rank - 1) % 3):
                backend = pool._kept[min(rank, peer), max(rank, peer)].backend
                works.append(backend.alltoall_base(*torch.zeros(2, 2, device=f"cuda:{rank}"), [1, 1], [1, 1]))
        free_before, _ = torch.cuda.mem_get_info(0)
        aborted = thread.submit(network.pools[0]._kept[0, 2].backend.abort)
        try:
            with pytest.raises(TimeoutError):
                aborted.result(0.5)
            assert not any(work.is_completed() for work in works[::2])
        finally:
            network.close()
    assert torch.cuda.mem_get_info(0)[0] - free_before == 2 << 20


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


def flip_next_arrival(group, byte=0):
    """Flip a bit in a byte that the group's next operation receives."""
    connections = group.tensors.connections

    class Flipping:
        def __init__(self, backend):
            self.backend = backend

        def __getattr__(self, name):
            def call(received, *others):
                (work := getattr(self.backend, name)(received, *others)).wait()
                received[byte].bitwise_xor_(4)
                return work

            return call

    def run(communicator, operation):
        del connections.run
        connections.run(communicator, lambda backend: operation(Flipping(backend)))

    connections.run = run


def test_each_kind_of_operation_finds_a_flipped_bit_and_names_the_link(kind):
    def one_way(plane, peer, sent, room):
        return plane.isend(sent, peer, 0) if peer else plane.irecv(room, peer, 0)

    def work(group, device):
        sent, room = torch.ones(2, 5, dtype=torch.bfloat16, device=device)
        group.wait(start(group.tensors, 1 - group.rank, sent, room))
        try:
            return group.tensors.confirm()
        except PeerLost as error:
            return error.message

    with network_on(kind, 2) as network:
        for start in (  # noqa: B007
            one_way,
            lambda plane, peer, sent, room: plane.exchange(peer, [sent], [room]),
            lambda plane, peer, sent, room: plane.all_gather([sent], {peer: [room]}),
            lambda plane, peer, sent, room: plane.all_to_all({peer: [sent]}, {peer: [room]}),
        ):
            groups = network.form()
            assert on_all(groups, work) == [None, None]
            flip_next_arrival(groups[1])
            assert on_all(groups, work)[1] == "communication failed: data from rank 0 to rank 1 arrived damaged"


def scatter_unevenly(group, device):
    """Send each peer as many words as a hundred times the sum of both ranks, and count the operators."""
    peers = [peer for peer in group.ranks if peer != group.rank]
    outgoing = {peer: [torch.full((100 * (group.rank + peer),), group.rank - 0.1, device=device)] for peer in peers}
    incoming = {peer: [torch.empty_like(outgoing[peer][0])] for peer in peers}
    group.tensors.connect([tuple(group.ranks)])
    with Launches() as launches:
        group.wait(group.tensors.all_to_all(outgoing, incoming))
    group.tensors.confirm()
    assert all((room == peer - 0.1).all() for peer, (room,) in incoming.items())
    return len(launches.operators)


def test_the_checksums_of_a_collective_take_no_launches_for_each_peer(mock):
    for ranks in (3, 4):
        with network_on("cuda", ranks) as network:
            assert on_all(network.form(), scatter_unevenly) == [15] * ranks


@pytest.mark.parametrize(("byte", "source"), [(0, 0), (-1, 2)])
def test_a_flipped_bit_is_traced_to_its_sender_among_messages_of_different_sizes(kind, byte, source):
    with network_on(kind, 3) as network:
        flip_next_arrival((groups := network.form())[1], byte)
        with pytest.raises(PeerLost):
            on_all(groups, scatter_unevenly)
        with pytest.raises(PeerLost, match=f"from rank {source} to rank 1 arrived damaged"):
            groups[1].mailbox.check()


def test_a_later_stage_names_the_link_that_has_damaged_an_activation(kind):
    def work(group, device):
        value = torch.ones(3, device=device)
        if group.rank:
            group.wait(group.tensors.exchange(group.rank - 1, [], [value]))
        if group.rank < 2:
            group.tensors.exchange(group.rank + 1, [value], [])
        return value.tolist()

    with network_on(kind, 3) as network:
        flip_next_arrival((groups := network.form())[1])
        assert on_all(groups, work) == [[1] * 3, [0] * 3, [0] * 3]
        with pytest.raises(PeerLost, match="from rank 0 to rank 1 arrived damaged"):
            groups[2].tensors.confirm()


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


@pytest.mark.parametrize(
    "launch", [None, "slow"], ids=["at once", "after torch's watchdog has seen a launch in progress"]
)
def test_a_failed_link_ends_a_wait_for_the_device_while_the_sockets_stay_up(mock, launch):
    with network_on("cuda", 2) as network:
        groups = network.form()
        on_all(groups, ring)
        with mock.lag(60_000):
            for fault in ("drop", launch):
                mock.fail_next_collective(fault)
                exchange(groups[0], 1)
        with pytest.raises(PeerLost, match=r"between ranks \[0, 1\]: NCCL (reports COMM_ERROR|.*network error)"):
            on_all(groups[:1], lambda group, device: group.tensors.confirm())
        assert on_all(network.form(), ring) == [2, 1]


@pytest.mark.parametrize("backend", ["nccl", "nccl2"])
def test_a_thread_launches_again_after_a_link_has_failed_in_the_middle_of_its_launch(mock, monkeypatch, backend):
    if backend == "nccl2":
        select_second_backend(monkeypatch)
    with network_on("cuda", 2) as network, ThreadPoolExecutor(1) as thread:
        first, _ = groups = network.form()
        on_all(groups, ring)
        mock.fail_next_collective("refuse")
        with pytest.raises(PeerLost, match=r"between ranks \[0, 1\]"):
            thread.submit(exchanged, first, first.tensors.device).result(30)

        def work(group, device):
            return thread.submit(exchanged, group, device).result(30) if group.rank == 0 else exchanged(group, device)

        assert on_all(network.form(), work) == [{2}, {1}]


def test_a_communicator_that_is_connecting_is_abandoned_and_freed_later(mock):
    before = mock.communicators_open()
    with network_on("cuda", 2) as network, ThreadPoolExecutor(1) as thread:
        mock.hold_connections(2)
        first = thread.submit(on_all, network.form(), ring)
        wait_for(lambda: mock.connections_held() == 2, 30.0)
        assert on_all(network.form(), ring) == [2, 1]
        assert isinstance(first.exception(30), PeerLost)
        mock.hold_connections(0)
    wait_for(lambda: mock.communicators_open() <= before, 30.0)


def test_a_transfer_follows_the_kernels_that_were_queued_before_it(mock):
    with network_on("cuda", 2) as network:
        first, second = groups = network.form()
        on_all(groups, ring)
        sent, received = torch.zeros(1, device="cuda:0"), torch.zeros(1, device="cuda:1")
        assert (sent.item(), received.item()) == (0, 0)
        with mock.lag(60_000):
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


def test_the_transport_follows_the_device():
    gpu = torch.device("cuda", 0)
    assert choose_transport("auto", CPU, shared_device=False) == "sockets"
    assert choose_transport("auto", gpu, shared_device=True) == "sockets"
    assert choose_transport("auto", gpu, shared_device=False) == "nccl"
    for name, device in (("gloo", gpu), ("nccl", CPU)):
        with pytest.raises(ConfigError, match=f"--transport {name} sends"):
            choose_transport(name, device, shared_device=False)
