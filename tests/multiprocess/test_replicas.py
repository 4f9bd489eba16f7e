"""Parity of replicated state: local ranks compute it, owners' seals check it, and the network is the fallback.

Protectors and snapshot managers are real processes, and this process plays the ranks. Traffic between protectors is
counted from outside.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from holdfast.ckpt.parity.client import PARITY_SLOT
from holdfast.ckpt.parity.options import BLOCK_BYTES
from holdfast.proto.errors import SnapshotError, SnapshotIncomplete

from support import warm
from support.protect_jobs import SCRIPTS
from support.protected import DEADLINE_S, Cluster, Host, wait_for
from support.replicated import Replica, Replicated

KIB = 1024


class PatientHost(Host):
    @staticmethod
    def popen(command: list[str], **options: Any) -> warm.Popen:
        python, _, module, *arguments = command  # python -m MODULE
        if module == "holdfast.ckpt.memory.manager":
            return warm.Popen(command, **options)
        return warm.Popen([python, str(SCRIPTS / "patient_parity_service.py"), *arguments], **options)


class PatientReplicated(Replicated):
    host_class = PatientHost


@pytest.fixture
def start() -> Iterator[Any]:
    """Start clusters, and stop them afterwards. Unless `patient`, a protector gives up on a delivery after 2 s."""
    opened: list[Cluster] = []

    def begin(sizes: dict[int, int], hosts: int, code: tuple[int, int], *, patient: bool = True) -> Replicated:
        made = (PatientReplicated if patient else Replicated)(sizes, hosts)
        opened.append(made)
        made.start()
        made.tell(made.place(code))
        assert made.placement is not None
        assert all(stripe.local for stripe in made.placement.stripes), "the test would prove nothing"
        return made

    yield begin
    for made in opened:
        made.close()


def total(made: Cluster, counter: str) -> int:
    return sum(host.status()["counters"][counter] for host in made.live())


def parity_of(host: Host, step: int) -> dict[str, bytes]:
    """Every parity chunk that a host holds of a step."""
    assert host.writer is not None
    for (slot, buffer), (state, at) in host.states().items():
        if slot == PARITY_SLOT and (state, at) == ("SEALED", step):
            with host.writer.open(slot, buffer) as mapped:
                table = mapped.buffer.read(step)
                return {e.name: bytes(mapped.buffer.view(e)) for e in table.entries if e.state == "parity"}
    raise AssertionError(f"no parity of step {step}: {host.states()}")


@pytest.mark.parametrize(
    "code",
    [
        pytest.param((1, 1), marks=pytest.mark.long),
        (2, 1),
        pytest.param((2, 2), marks=pytest.mark.long),
        pytest.param((1, 2), marks=pytest.mark.long),
    ],
    ids=lambda code: f"{code[0]}+{code[1]}",
)
def test_replicas_compute_the_same_parity_as_the_network_path_and_send_only_records(
    start: Any, code: tuple[int, int]
) -> None:
    k, m = code
    sizes = {slot: 5_000_001 + 300_007 * slot for slot in range(k + m)}
    made = start(sizes, k + m, code)
    assert made.placement is not None
    assert made.train(1) == m * made.placement.chunk * len(made.placement.stripes)
    made.wait_protected(1)
    assert total(made, "delivered_rows") == m * len(made.placement.stripes)
    assert [total(made, name) for name in ("encoded_bytes", "read_bytes", "written_bytes", "not_delivered")] == [0] * 4
    crossed = made.crossed()
    assert crossed < 100 * KIB * (k + m), "more than records and tails"
    here = {host.number: parity_of(host, 1) for host in made.hosts}

    other = start(sizes, k + m, code, patient=False)
    other.write(1)  # the ranks announce nothing, so the data is fetched over the network at once
    other.wait_protected(1)
    assert total(other, "delivered_rows") == 0
    assert other.crossed() > 4_000_000 * k, "nothing crossed: the comparison would prove nothing"
    assert {host.number: parity_of(host, 1) for host in other.hosts} == here


@pytest.mark.parametrize(
    "code",
    [pytest.param((1, 1), marks=pytest.mark.long), pytest.param((2, 1), marks=pytest.mark.long), (2, 2)],
    ids=lambda code: f"{code[0]}+{code[1]}",
)
def test_parity_computed_by_replicas_rebuilds_every_lost_host(start: Any, code: tuple[int, int]) -> None:
    k, m = code
    # An image without any data, one that is short, one that ends within its last block.
    sizes = {slot: size for slot, size in zip(range(k + m), (0, 700, 3_145_729, 2_000_003), strict=False)}
    made = start(sizes, k + m, code)
    for step in (1, 2, 3):
        made.train(step)
        made.wait_protected(step)
        for host in made.hosts:
            with host.client() as client:
                client.keep(step)
    assert total(made, "not_delivered") == total(made, "encoded_bytes") == 0
    for lost in itertools.combinations(range(k + m), m):
        survivor = made.hosts[next(i for i in range(k + m) if i not in lost)]
        made.number += 1
        with survivor.client() as client:
            hosts = {host.number: host.address for host in made.live() if host.number not in lost}
            assert client.topology(made.number, survivor.number, hosts, made.placement)
        for slot in lost:
            with survivor.client() as client:
                rebuilt = client.rebuild(slot, 3, deadline_s=DEADLINE_S)
            assert rebuilt.source == "parity"
            made.check(survivor, slot, rebuilt.index, 3)
            assert survivor.writer is not None
            with survivor.writer.arena(slot, rebuilt.index, 1) as mapped:
                mapped.buffer.begin(0, bytes(32), 0, (), None)


def test_a_replica_that_differs_in_one_bit_is_reported_and_its_step_is_never_protected(start: Any) -> None:
    made = start({0: 3_000_001, 1: 3_000_001, 2: 3_000_001}, 3, (2, 1))
    assert made.placement is not None
    made.train(1)
    made.wait_protected(1)
    for host in made.hosts:
        with host.client() as client:
            client.keep(1)
    # Host 2 has a wrong byte of slot 0, in a chunk whose parity it stores.
    stripe = next(s for s in made.placement.stripes if s.parity == (2,) and any(c.slot == 0 for c in s.data))
    chunk = next(c for c in stripe.data if c.slot == 0)
    wrong = chunk.stop - 70
    works = {slot: made.announce(slot, 2) for slot in made.sizes}
    made.write(2)
    for slot, work in works.items():
        made.deliver(slot, work, {0: wrong} if slot == 2 else None)
    with made.hosts[2].client() as client, client.page() as page:
        wait_for(lambda: page.alarms() == 1, "the difference is not found")
    status = made.hosts[2].status()
    assert status["counters"]["replica_mismatches"] == 1
    for words in ("step 2", "host 2", "slot 0 on host 0", f"stripe {stripe.number}", "silent corruption"):
        assert words in status["error"], status["error"]
    block = (wrong - chunk.start) // BLOCK_BYTES
    assert f"block {block} of its chunk" in status["error"]
    assert "slot 1" not in status["error"]
    assert f"image byte {chunk.start + block * BLOCK_BYTES}" in status["error"]
    # Nothing protects that step on this host later, not even the network path.
    made.tell(made.placement)
    with pytest.raises(AssertionError):
        made.wait_protected(2, deadline_s=1.0)
    assert made.hosts[2].status()["protected"] == 1
    assert made.hosts[0].status()["counters"]["replica_mismatches"] == 0
    # The earlier protected step still rebuilds, and a step at which the replicas agree again is protected.
    made.train(3)
    made.wait_protected(3)
    assert made.hosts[2].status()["error"] == ""


def test_a_rank_that_stops_delivering_is_replaced_by_the_network(start: Any) -> None:
    made = start({0: 9_000_001, 1: 9_000_001}, 2, (1, 1), patient=False)
    works = {slot: made.announce(slot, 1) for slot in (0, 1)}
    made.write(1)
    made.deliver(0, works[0])
    made.wait_protected(1)  # although the rank of slot 1 sends nothing more
    counters = made.hosts[1].status()["counters"]
    assert counters["not_delivered"] > 0
    assert counters["delivered_rows"] == 0
    with pytest.raises(SnapshotIncomplete):
        made.deliver(1, works[1])  # a late delivery must not change the stored parity
    made.hosts[0].kill()
    with made.hosts[1].client() as client:
        rebuilt = client.rebuild(0, 1, deadline_s=DEADLINE_S)
    assert rebuilt.source == "parity"
    made.check(made.hosts[1], 0, rebuilt.index, 1)


def test_the_next_update_waits_for_the_block_that_is_read_and_the_network_brings_the_rest(start: Any) -> None:
    made = start({0: 9_000_001, 1: 9_000_001}, 2, (1, 1))
    works = {slot: made.announce(slot, 1) for slot in (0, 1)}
    made.write(1)
    made.deliver(0, works[0])
    reading, go_on, reads = threading.Event(), threading.Event(), []

    class Slow(Replica):
        def read(self, start: int, into: memoryview) -> None:
            reads.append(start)
            reading.set()
            assert go_on.wait(DEADLINE_S)
            super().read(start, into)

    images = {slot: Slow(made.seed, slot, 1, size) for slot, size in made.sizes.items()}
    with ThreadPoolExecutor(2) as pool:
        delivering = pool.submit(made.deliveries[1].deliver, works[1], images)
        assert reading.wait(DEADLINE_S)
        stopping = pool.submit(made.deliveries[1].stop)
        wait_for(lambda: made.deliveries[1]._stopped, "stop() has not begun")
        assert not stopping.done()
        go_on.set()
        stopping.result(DEADLINE_S)
        with pytest.raises(SnapshotError, match="changed during parity delivery"):
            delivering.result(DEADLINE_S)
    assert len(reads) == 1
    row = works[1].rows[0]
    with pytest.raises(
        SnapshotIncomplete, match="unexpected parity delivery"
    ):  # the protector knows that no more will come
        made.clients[1].deliver(1, works[1].order, (row.stripe, row.index), 0, [""], memoryview(b""))
    made.wait_protected(1)
    assert made.hosts[1].status()["counters"]["not_delivered"] > 0


def test_a_delivery_does_not_take_the_buffer_of_the_retained_parity(start: Any) -> None:
    made = start({0: 2_000_001, 1: 2_000_001}, 2, (1, 1))
    for step in (1, 2):
        made.train(step)
        made.wait_protected(step)
        for host in made.hosts:
            with host.client() as client:
                client.keep(step)
    # No other host snapshots these steps, so their deliveries begin and never finish.
    for step in (3, 4, 5):
        work = made.announce(0, step)
        made.deliver(0, work)
    made.hosts[1].kill()
    with made.hosts[0].client() as client:
        assert client.rebuild(1, 2, deadline_s=DEADLINE_S).source == "parity"


def test_records_may_come_before_during_and_after_a_delivery(start: Any) -> None:
    made = start({0: 6_000_001, 1: 6_000_001}, 2, (1, 1))
    for step, late in enumerate((0.0, 0.05, 0.3), start=1):
        works = {slot: made.announce(slot, step) for slot in (0, 1)}
        made.write(step)
        threading.Event().wait(late)
        for slot, work in works.items():
            made.deliver(slot, work)
        made.wait_protected(step)
        for host in made.hosts:
            with host.client() as client:
                client.keep(step)
    assert total(made, "not_delivered") == total(made, "encoded_bytes") == 0
