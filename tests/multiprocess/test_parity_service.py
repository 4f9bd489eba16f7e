"""Protectors as processes: what they rebuild when hosts die at any moment, and what they refuse.

Each host is a real snapshot manager and a real protector on loopback, and this process plays the ranks. The expected
content of a rebuilt buffer follows from the seed. The tests wait for pages, lists and answers instead of sleeping.
"""

import contextlib
import itertools
import os
import random
import signal
import socket
import struct
import threading
import tracemalloc
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

import pytest

from holdfast.benchmarks.testing import parity_cluster
from holdfast.ckpt.ipc.handshake import MAGIC, NONCE_BYTES, PROOF_BYTES, Key, connect
from holdfast.ckpt.memory.budget import PARITY_SLOT
from holdfast.ckpt.memory.digest import digest_of
from holdfast.ckpt.memory.memfd import Room
from holdfast.ckpt.memory.table import ArenaEntry
from holdfast.ckpt.parity import reader, windows
from holdfast.ckpt.parity.client import ParityServiceClient
from holdfast.ckpt.parity.options import BLOCK_BYTES
from holdfast.ckpt.parity.placement.place import decodable
from holdfast.ckpt.parity.shared_page import NO_DUTY
from holdfast.ckpt.saver import decoded_share
from holdfast.ckpt.saver.decoded_share import DecodedShare
from holdfast.proto.errors import ConfigError, HoldfastError, PeerLost, SnapshotError, SnapshotIncomplete

from support.placements import lost_slots
from support.protected import DEADLINE_S, JOB, TOKEN, Cluster, Host, cluster, wait_for
from support.variants import long_except

CODES = [(1, 1), (4, 2), *(pytest.param(*code, marks=pytest.mark.long) for code in ((2, 1), (3, 1), (6, 2)))]


def sizes(count: int, seed: int = 0, most: int = 3_000_000) -> dict[int, int]:
    """Odd sizes, different for each slot."""
    rng = random.Random(seed)
    return {slot: rng.randrange(most // 3, most) | 1 for slot in range(count)}


def forget(made: Cluster, host: Host, slot: int) -> None:
    """Make a host drop its copy of another host's slot."""
    assert host.writer is not None
    for info in host.writer.list():
        if info.slot == slot:
            with host.writer.arena(slot, info.index, 1) as mapped:
                mapped.buffer.begin(0, bytes(32), 0, (), None)


def pretend_lost(made: Cluster, lost: Sequence[int], host: Host) -> None:
    """Send `host` a topology without the lost hosts."""
    made.number += 1
    addresses = {other.number: other.address for other in made.live() if other.number not in lost}
    with host.client() as client:
        assert client.topology(made.number, host.number, addresses, made.placement)


def rebuild_all(made: Cluster, lost: Sequence[int], host: Host, step: int) -> list[str]:
    """Rebuild each slot of the lost hosts on `host`, compare every byte, and return the sources."""
    found = []
    for slot, home in made.home.items():
        if home in lost:
            with host.client() as client:
                rebuilt = client.rebuild(slot, step, deadline_s=DEADLINE_S)
            made.check(host, slot, rebuilt.index, step)
            found.append(rebuilt.source)
    return found


# ---- rebuilding lost state ------------------------------------------------------------------------------


@pytest.mark.parametrize(("k", "m"), CODES)
@pytest.mark.slow("up to eight hosts, and all their 28 pairs")
def test_every_loss_of_up_to_m_hosts_is_rebuilt_bit_for_bit(k: int, m: int) -> None:
    with cluster(sizes(k + m, seed=k), k + m) as made:
        placement = made.place((k, m))
        made.tell(placement)
        made.write(7)
        made.wait_protected(7)
        for count in range(1, m + 1):
            every = list(itertools.combinations(range(k + m), count))
            for lost in every:
                host = made.hosts[next(i for i in range(k + m) if i not in lost)]
                pretend_lost(made, lost, host)
                assert set(rebuild_all(made, lost, host, 7)) == {"parity"}
                for slot in lost:
                    forget(made, host, slot)
        made.tell(placement)
        for host in made.hosts[:m]:
            host.kill()
        assert set(rebuild_all(made, range(m), made.hosts[m], 7)) == {"parity"}


@pytest.mark.parametrize(("k", "m"), [(2, 1), pytest.param(4, 2, marks=pytest.mark.long)])
def test_one_loss_too_many_gives_an_error_that_names_what_is_missing(k: int, m: int) -> None:
    with cluster(sizes(k + m, most=300_000), k + m) as made:
        made.tell(made.place((k, m)))
        made.write(3)
        made.wait_protected(3)
        for host in made.hosts[: m + 1]:
            host.kill()
        survivor = made.hosts[m + 1]
        assert made.placement is not None
        lost = lost_slots(made.placement, range(m + 1))
        assert lost, "the test would prove nothing"
        for slot in lost:
            with survivor.client() as client, pytest.raises(SnapshotIncomplete) as caught:
                client.rebuild(slot, 3, deadline_s=1800)  # waiting for the deadline would hang the test
            said = str(caught.value)
            assert f"needed={k}" in said
            assert "found=" in said
            assert "missing=" in said
            assert "silent=[" in said
        with survivor.client() as client, pytest.raises(SnapshotIncomplete, match="there is no parity of that step"):
            client.rebuild(0, 99, deadline_s=DEADLINE_S)


@pytest.mark.parametrize("k", [1, 2])
def test_a_saver_reads_a_lost_snapshot_without_room_for_it(k: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "WINDOWS", 1)
    monkeypatch.setattr(windows, "WINDOW_BLOCKS", 2)
    monkeypatch.setattr(decoded_share, "room", lambda: Room(0, "host"))
    nbytes = 24_000_001
    with cluster({**sizes(k + 1), 0: nbytes}, k + 1) as made:
        made.tell(made.place((k, 1)))
        made.write(3)
        made.wait_protected(3)
        made.hosts[0].kill()
        with contextlib.closing(reader.ParityReader(made.hosts[1].control, job=JOB, token=TOKEN)) as parity:
            survivors = parity.survey(made.hosts[1].writer)
            assert survivors.coverage.lost == {0: {3}}
            share = DecodedShare(survivors.open(0, 3), lambda: None)
            for entry, data in zip(share.entries, made.content(0, 3), strict=True):
                assert share.digest(entry) == digest_of(data)
                assert bytes(share.view(entry, 7, len(data) - 5)) == data[7:-5]
            tracemalloc.start()
            try:
                DecodedShare(survivors.open(0, 3), lambda: None)
                assert tracemalloc.get_traced_memory()[1] < nbytes / 2
            finally:
                tracemalloc.stop()
            with pytest.raises(SnapshotIncomplete, match="does not cover"):
                survivors.open(0, 2)


def test_an_empty_replacement_rebuilds_from_what_the_other_hosts_report() -> None:
    with cluster(sizes(4), 4) as made:
        made.tell(made.place((2, 2)))
        made.write(1)
        made.wait_protected(1)
        made.hosts[2].kill()
        made.hosts[2].start()
        made.tell(None, hosts=[2])
        with made.hosts[2].client() as client:
            rebuilt = client.rebuild(2, 1, buffers=[1])
            assert (rebuilt.index, rebuilt.source) == (1, "parity")
            assert client.rebuild(2, 1).source == "held"
        made.check(made.hosts[2], 2, 1, 1)


def test_a_live_holder_is_copied_and_parity_takes_over_where_the_copy_stopped() -> None:
    with cluster(sizes(3, most=9_000_000), 3) as made:
        made.tell(made.place((2, 1)))
        made.write(1)
        made.wait_protected(1)
        with made.hosts[0].client() as client:
            assert client.rebuild(1, 1).source == "copy"
        made.check(made.hosts[0], 1, 0, 1)
        forget(made, made.hosts[0], 1)
        # Corrupt a byte of the holder's last block, so that the copy stops exactly there.
        mapped = made.hosts[1].buffers[1, 0]
        entry = mapped.buffer.read(1).entries[1]
        mapped.buffer.view(entry)[-1] ^= 4
        with made.hosts[0].client() as client:
            rebuilt = client.rebuild(1, 1)
        assert rebuilt.source == "parity"
        assert "host 1 slot 1" in rebuilt.shards
        made.check(made.hosts[0], 1, rebuilt.index, 1)


def test_state_whose_extra_differs_between_replicas_keeps_its_tail() -> None:
    made = Cluster(sizes(3), 3)
    made.replicated = True
    try:
        made.start()
        made.tell(made.place((2, 1)))
        made.write(2)
        made.wait_protected(2)
        made.hosts[0].kill()
        assert rebuild_all(made, [0], made.hosts[1], 2) == ["parity"]
    finally:
        made.close()


def test_slots_of_very_different_sizes_and_hosts_without_any() -> None:
    with cluster({0: 5, 1: 4_000_001, 2: 1, 3: 1_048_576}, 5) as made:
        placement = made.place((3, 1))
        made.tell(placement)
        made.write(1)
        made.wait_protected(1)
        for lost in range(4):
            host = made.hosts[4]
            pretend_lost(made, [lost], host)
            rebuild_all(made, [lost], host, 1)
            forget(made, host, lost)


def test_a_short_last_block_is_padded_with_zeros_and_not_with_the_block_before() -> None:
    with cluster({0: 12_000_001, 1: 5_300_003, 2: 8_100_001}, 3) as made:
        placement = made.place((2, 1))
        ends = {chunk.stop - chunk.start for stripe in placement.stripes for chunk in stripe.data}
        assert any(BLOCK_BYTES < end < placement.chunk and end % BLOCK_BYTES for end in ends), "proves nothing"
        made.tell(placement)
        made.write(1)
        made.wait_protected(1)
        for lost in range(3):
            host = made.hosts[(lost + 1) % 3]
            pretend_lost(made, [lost], host)
            assert rebuild_all(made, [lost], host, 1) == ["parity"]
            forget(made, host, lost)


# ---- killed at any moment -------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", long_except(range(6), 0, 1))
def test_a_host_killed_while_a_step_is_encoded_costs_no_protected_step(seed: int) -> None:
    """Step 1 is protected and step 2 is in progress when a host dies. Step 1 is rebuilt whatever that host left."""
    rng = random.Random(seed)
    with cluster(sizes(4, seed=seed, most=8_000_000), 4, seed=seed) as made:
        made.tell(made.place((3, 1)))
        made.write(1)
        made.wait_protected(1)
        for host in made.hosts:
            with host.client() as client:
                client.keep(1)
        made.write(2)
        threading.Event().wait(rng.random() * 0.15)
        lost = rng.randrange(4)
        made.hosts[lost].kill()
        survivor = made.hosts[(lost + 1) % 4]
        assert rebuild_all(made, [lost], survivor, 1) == ["parity"]


def test_an_encoder_killed_in_the_middle_is_replaced_and_the_step_is_protected_after_all() -> None:
    with cluster(sizes(3, most=8_000_000), 3) as made:
        made.tell(made.place((2, 1)))
        made.write(1)
        parity_service = made.hosts[0].parity_service
        assert parity_service is not None
        wait_for(lambda: made.hosts[0].states().get((PARITY_SLOT, 0), ("EMPTY",))[0] != "EMPTY", "it does not encode")
        parity_service.kill()
        parity_service.wait(DEADLINE_S)
        assert made.hosts[0].states()[PARITY_SLOT, 0][0] in ("FILLING", "COPIED", "SEALED")
        made.hosts[0].start_parity_service()
        made.tell(made.placement)
        made.wait_protected(1)
        made.hosts[1].kill()
        assert rebuild_all(made, [1], made.hosts[2], 1) == ["parity"]


def test_parity_outlives_the_parity_service_that_made_it() -> None:
    with cluster(sizes(3), 3) as made:
        placement = made.place((2, 1))
        made.tell(placement)
        made.write(1)
        made.wait_protected(1)
        for host in made.hosts:
            assert host.parity_service is not None
            host.parity_service.kill()
            host.parity_service.wait(DEADLINE_S)
            host.start_parity_service()
        # The new protectors are not sent the placement. It is stored next to the parity.
        made.tell(None)
        made.hosts[0].kill()
        assert rebuild_all(made, [0], made.hosts[1], 1) == ["parity"]


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP])
def test_a_source_that_dies_or_hangs_during_a_rebuild_is_replaced(how: signal.Signals) -> None:
    with cluster(sizes(4, most=24_000_000), 4) as made:
        made.tell(made.place((2, 2)))
        made.write(1)
        made.wait_protected(1)
        made.hosts[0].kill()
        rebuilt: list[str] = []
        failed: list[BaseException] = []

        def rebuild() -> None:
            try:
                rebuilt.extend(rebuild_all(made, [0], made.hosts[1], 1))
            except BaseException as error:
                failed.append(error)

        thread = threading.Thread(target=rebuild)
        thread.start()
        wait_for(lambda: any(slot == 0 for slot, _ in made.hosts[1].states()), "the rebuild does not begin")
        victim = made.hosts[2].parity_service
        assert victim is not None
        victim.send_signal(how)
        thread.join(DEADLINE_S)
        victim.send_signal(signal.SIGCONT)
        assert not thread.is_alive(), "it hangs"
        assert failed == []
        assert rebuilt == ["parity"]


def test_ranks_that_request_the_same_slot_at_once_all_get_it() -> None:
    """Ranks on one host that hold parts of the same state need each other's slots."""
    with cluster(sizes(4, most=9_000_000), 4) as made, ThreadPoolExecutor(3) as ranks:
        made.tell(made.place((2, 2)))
        made.write(1)
        made.wait_protected(1)
        made.hosts[0].kill()
        found = [ranks.submit(rebuild_all, made, [0], made.hosts[1], 1) for _ in range(3)]
        assert sorted(source for one in found for source in one.result()) == ["held", "held", "parity"]


def test_old_parity_serves_until_the_new_one_is_everywhere() -> None:
    """Re-protection under a new placement never completes here, because one host is stopped."""
    with cluster(sizes(5), 5) as made:
        made.tell(made.place((2, 2)))
        made.write(1)
        made.wait_protected(1)
        old = made.placement
        assert old is not None
        for host in made.hosts:
            with host.client() as client:
                client.keep(1)
        stopped = made.hosts[4].parity_service
        assert stopped is not None
        stopped.send_signal(signal.SIGSTOP)
        new = made.place((3, 1))
        made.tell(new, hosts=[0, 1, 2, 3])
        made.write(2, slots=[0, 1, 2, 3])
        with contextlib.suppress(AssertionError):
            wait_for(lambda: made.hosts[1].status()["protected"] == 2, "it cannot be", deadline_s=1.0)
        assert not made.hosts[1].status()["everywhere"]
        made.hosts[0].kill()
        assert rebuild_all(made, [0], made.hosts[1], 1) == ["parity"]
        stopped.send_signal(signal.SIGCONT)


def test_after_a_loss_the_survivors_rebuild_parity_and_tolerate_the_next_loss() -> None:
    with cluster(sizes(5), 5) as made:
        made.tell(made.place((3, 2)))
        made.write(1)
        made.wait_protected(1)
        rebuilt_on = {0: 1, 1: 2, 2: 3}
        for lost, survivor in rebuilt_on.items():
            made.hosts[lost].kill()
            mine = [slot for slot, home in made.home.items() if home == lost]
            for slot in mine:
                with made.hosts[survivor].client() as client:
                    client.rebuild(slot, 1)
                made.home[slot] = survivor
            code = made.place("auto") if len(made.live()) < 4 else made.place((2, 2))
            made.tell(code)
            made.wait_protected(1)
        for slot in made.sizes:
            host = made.hosts[made.home[slot]]
            buffer = next(
                buffer for (s, buffer), state in host.states().items() if s == slot and state == ("SEALED", 1)
            )
            made.check(host, slot, buffer, 1)


def test_ranks_that_never_pause_are_protected_when_they_do_and_nothing_torn_is_sealed() -> None:
    with cluster(sizes(3, most=4_000_000), 3) as made:
        made.tell(made.place((2, 1)))
        for step in range(1, 40):
            made.write(step)
        made.wait_protected(39)
        for step in range(40, 44):
            made.write(step)
            made.wait_protected(step)
        made.hosts[2].kill()
        assert rebuild_all(made, [2], made.hosts[0], 43) == ["parity"]


# ---- retention and status -------------------------------------------------------------------------------


def test_the_parity_of_the_retained_step_is_not_overwritten() -> None:
    with cluster(sizes(3, most=200_000), 3) as made:
        made.tell(made.place((2, 1)))
        made.write(1)
        made.wait_protected(1)
        for host in made.hosts:
            with host.client() as client:
                client.keep(1)
        for step in range(2, 6):
            made.write(step)
            made.wait_protected(step)
            for host in made.hosts:
                held = [at for (slot, _), (state, at) in host.states().items() if slot == PARITY_SLOT]
                assert 1 in held, held


def test_a_host_without_parity_does_not_hold_up_the_others() -> None:
    with cluster({0: 100_000, 1: 100_000}, 3) as made:
        placement = made.place((1, 1))
        made.tell(placement)
        made.write(4)
        made.wait_protected(4)
        for host in made.hosts:
            with host.client() as client, client.page() as page:
                idle = not placement.parity_on(host.number)
                assert page.read() == (placement.number, NO_DUTY if idle else 4)
        assert any(not placement.parity_on(host.number) for host in made.hosts) or len(placement.stripes) > 2


def test_the_page_is_reset_when_its_parity_service_exits() -> None:
    with cluster(sizes(2, most=100_000), 2) as made:
        made.tell(made.place((1, 1)))
        made.write(1)
        made.wait_protected(1)
        with made.hosts[0].client() as client, client.page() as page:
            assert page.read() == (1, 1)
            parity_service = made.hosts[0].parity_service
            assert parity_service is not None
            parity_service.terminate()
            assert parity_service.wait(DEADLINE_S) == 0
            assert page.read() == (-1, -1)
        second = made.hosts[1]
        assert second.manager is not None
        assert second.parity_service is not None
        second.manager.kill()
        assert second.parity_service.wait(DEADLINE_S) == 0, "without a manager there is nothing to protect"


def test_status_says_what_is_protected_and_why_not() -> None:
    with cluster(sizes(3, most=100_000), 3) as made:
        small = made.place((2, 1))
        made.tell(small)
        made.write(6)
        made.wait_protected(6)
        wait_for(lambda: all(host.status()["tolerance"] == 1 for host in made.hosts), "tolerance 1")
        status = made.hosts[0].status()
        assert (status["protected"], status["newest"], status["lag"]) == (6, 6, 0)
        assert status["counters"]["encoded_bytes"] > 0
        made.hosts[2].kill()
        wait_for(lambda: made.hosts[0].status()["tolerance"] == 0, "one shard is missing")


def test_metadata_and_its_tensors_may_outgrow_the_plan_and_a_frame(monkeypatch: pytest.MonkeyPatch) -> None:
    entries_of = parity_cluster.entries_of
    grown = ArenaEntry("losses", "extra", "U8", (1 << 20,), 0, 1 << 20)
    with cluster(sizes(3, most=100_000), 3) as made:
        made.tell(made.place((2, 1)))
        monkeypatch.setattr(parity_cluster, "entries_of", lambda *given: [*entries_of(*given), grown])
        monkeypatch.setattr(parity_cluster, "metadata", lambda *_, **__: {"log": "0123456789" * 1_000_000})
        made.write(1)
        made.wait_protected(1)
        made.hosts[0].kill()
        assert set(rebuild_all(made, [0], made.hosts[1], 1)) == {"parity"}


def test_an_image_larger_than_planned_is_reported_and_not_protected() -> None:
    with cluster(sizes(2, most=100_000), 2) as made:
        placement = made.place((1, 1))
        made.sizes = dict.fromkeys(made.sizes, 500_000)
        made.tell(placement)
        made.write(1)
        wait_for(lambda: "larger than planned" in made.hosts[0].status()["error"], "no word of it")
        with made.hosts[0].client() as client, client.page() as page:
            wait_for(lambda: "larger than planned" in page.obstacle(), "ranks do not learn the cause")


def test_a_newer_topology_wins_and_the_same_one_changes_nothing() -> None:
    with cluster(sizes(2, most=100_000), 2) as made:
        placement = made.place((1, 1))
        made.tell(placement)
        made.write(1)
        made.wait_protected(1)
        addresses = {host.number: host.address for host in made.hosts}
        with made.hosts[0].client() as client:
            assert not client.topology(0, 0, {}, None)
            assert client.topology(made.number, 0, addresses, placement)
            assert client.status()["protected"] == 1
            assert client.reserve(placement) > 0


# ---- memory and descriptors -----------------------------------------------------------------------------


def test_parity_takes_what_was_planned_and_100_steps_leave_no_descriptor() -> None:
    with cluster(sizes(3, most=500_000), 3) as made:
        placement = made.place((2, 1))
        made.tell(placement)
        made.write(1)
        made.wait_protected(1)

        def descriptors() -> list[int]:
            pids = [process.pid for host in made.hosts for process in (host.parity_service, host.manager) if process]
            return [len(os.listdir(f"/proc/{pid}/fd")) for pid in pids]

        for step in range(2, 8):
            made.write(step)
            made.wait_protected(step)
        before = descriptors()
        for step in range(8, 108):
            made.write(step)
            made.wait_protected(step)
        wait_for(lambda: all(now <= then + 1 for now, then in zip(descriptors(), before, strict=True)), "they leak")
        for host in made.hosts:
            assert host.writer is not None
            planned = placement.parity_bytes(host.number)
            for info in host.writer.list():
                if info.slot == PARITY_SLOT:
                    assert planned <= info.nbytes <= planned + 400_000


# ---- unauthorized peers ---------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def lone() -> Iterator[Cluster]:
    with cluster({0: 1000}, 1) as made:
        made.tell(None)
        yield made


def lives(made: Cluster) -> bool:
    """Check that a peer with the key still gets an answer."""
    channel = connect(made.hosts[0].address, Key(JOB, TOKEN), patience_s=DEADLINE_S)
    answer, _ = channel.ask({"op": "inventory", "since": 0, "wait_ms": 0})
    channel.close()
    return answer["slots"] == []


def raw(made: Cluster) -> socket.socket:
    host, _, port = made.hosts[0].address.rpartition(":")
    return socket.create_connection((host, int(port)), timeout=10.0)


def ends(sock: socket.socket) -> bool:
    """Check that the other side closes the connection without sending anything more."""
    try:
        return sock.recv(1) == b""
    except ConnectionResetError:
        return True


def test_a_peer_without_the_key_or_of_another_job_is_refused(lone: Cluster) -> None:
    for key in (Key(JOB, "other"), Key("other", TOKEN)):
        with pytest.raises(PeerLost, match="does not have the job key"):
            connect(lone.hosts[0].address, key, patience_s=DEADLINE_S)
    assert lives(lone)


def test_a_proof_that_is_reflected_or_replayed_proves_nothing(lone: Cluster) -> None:
    with raw(lone) as first:
        nonce = os.urandom(NONCE_BYTES)
        first.sendall(MAGIC + nonce)
        answer = first.recv(NONCE_BYTES + PROOF_BYTES, socket.MSG_WAITALL)
        theirs, proof = answer[:NONCE_BYTES], answer[NONCE_BYTES:]
        first.sendall(proof)  # reflected
        assert ends(first)
    with raw(lone) as second:  # the server's own nonce and proof, sent back to it
        second.sendall(MAGIC + theirs)
        second.recv(NONCE_BYTES + PROOF_BYTES, socket.MSG_WAITALL)
        second.sendall(proof)
        assert ends(second)
    right = Key(JOB, TOKEN).proof(b"client", theirs, nonce)
    with raw(lone) as third:  # a proof that was valid earlier
        third.sendall(MAGIC + nonce)
        third.recv(NONCE_BYTES + PROOF_BYTES, socket.MSG_WAITALL)
        third.sendall(right)
        assert ends(third)
    assert lives(lone)


@pytest.mark.parametrize("seed", range(8))
def test_garbage_ends_its_own_connection_only(lone: Cluster, seed: int) -> None:
    rng = random.Random(seed)
    with raw(lone) as sock:
        sock.sendall(rng.randbytes(4096))
        assert ends(sock)
    for frame in (
        struct.pack("!II", 1 << 31, 0),
        struct.pack("!II", 10, 1 << 30),
        struct.pack("!II", 4, 0) + b"nope",
        struct.pack("!II", 2, 0) + b"[]",
        struct.pack("!II", 2, 0) + b"{}",
        struct.pack("!II", 14, 0) + b'{"op":"read" }',
        struct.pack("!II", 13, 5) + b'{"op":"read"}12345',
        struct.pack("!II", 64, 0) + rng.randbytes(64),
    ):
        channel = connect(lone.hosts[0].address, Key(JOB, TOKEN), patience_s=DEADLINE_S)
        channel.sock.sendall(frame)
        channel.sock.settimeout(10.0)
        assert ends(channel.sock)
        channel.close()
    assert lives(lone)


def test_a_slow_unauthenticated_peer_is_disconnected_at_the_hello_deadline(lone: Cluster) -> None:
    with raw(lone) as silent, raw(lone) as drip:
        silent.settimeout(DEADLINE_S)
        drip.settimeout(1.0)
        assert lives(lone), "others are not kept waiting"
        ended = False
        for _ in range(NONCE_BYTES):  # too few for a hello, so only the deadline can end the connection
            try:
                drip.sendall(b"H")
                ended = drip.recv(1) == b""
            except TimeoutError:
                continue
            except OSError:
                ended = True
            break
        assert ended, "a byte a second is not a hello"
        assert ends(silent)


def test_the_control_socket_requires_the_token_the_job_and_a_role(lone: Cluster) -> None:
    name = lone.hosts[0].control
    for values in ({"token": "no"}, {"job": "no"}, {"role": "protector"}):
        with pytest.raises(ConfigError):
            ParityServiceClient(
                name, **{"job": JOB, "token": TOKEN, "role": "agent", "timeout_s": DEADLINE_S, **values}
            )
    with lone.hosts[0].client("rank") as rank:
        rank.keep(3)
        with pytest.raises(PeerLost):
            rank.reserve(lone.place((1, 1)))
    with lone.hosts[0].client("rank") as rank, pytest.raises(PeerLost):
        rank.topology(9, 0, {}, None)
    for request in ({"slot": -1}, {"buffers": [2]}, {"deadline_s": 0}, {"step": "x"}, {"buffers": []}):
        with lone.hosts[0].client() as client, pytest.raises(PeerLost):
            client._call("rebuild", **{"slot": 0, "step": 1, "buffers": [0], "deadline_s": 1.0, **request})
    assert lone.hosts[0].status()["keep"] == 3


def test_too_little_memory_for_parity_gives_an_error_with_the_sizes(lone: Cluster) -> None:
    from holdfast.ckpt.parity.placement.place import place
    from holdfast.ckpt.parity.placement.redundancy import HostInfo, Redundancy, SlotInfo

    infos = [SlotInfo(0, 0, 1 << 44), SlotInfo(1, 1, 1 << 44)]
    huge = place(infos, [HostInfo(0, "a"), HostInfo(1, "b")], Redundancy(1, 1), 1)
    with lone.hosts[0].client() as client, pytest.raises(SnapshotError, match=r"not enough memory.*needed_bytes"):
        client.reserve(huge, me=0)


def test_what_the_placement_says_can_be_decoded_is_what_is_rebuilt() -> None:
    """For every pair of lost hosts, the protector agrees with decodable(), which decides the resume step."""
    with cluster(sizes(4, most=200_000), 4) as made:
        made.tell(made.place((3, 1)))
        made.write(1)
        made.wait_protected(1)
        placement = made.placement
        assert placement is not None
        for lost in itertools.combinations(range(4), 2):
            host = made.hosts[next(i for i in range(4) if i not in lost)]
            data = {slot: frozenset({1} if home not in lost else ()) for slot, home in made.home.items()}
            parity = {
                (stripe.number, index): frozenset({1} if keeper not in lost else ())
                for stripe in placement.stripes
                for index, keeper in enumerate(stripe.parity)
            }
            can = decodable(placement, data, parity)
            pretend_lost(made, lost, host)
            for slot in [slot for slot, home in made.home.items() if home in lost]:
                try:
                    with host.client() as client:
                        client.rebuild(slot, 1, deadline_s=DEADLINE_S)
                    came = True
                except HoldfastError:
                    came = False
                assert came == (1 in can.get(slot, frozenset())), (lost, slot)
                forget(made, host, slot)
