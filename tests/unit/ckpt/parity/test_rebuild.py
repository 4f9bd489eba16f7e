"""A rebuild succeeds whenever the snapshot managers hold enough, even if its first survey does not show that.

The survivors decode each lost byte once, and the new host receives only the result.
The parity services run in threads of this process, so that a test can hold one of them at an exact point.
"""

import contextlib
import threading
from collections import Counter

import pytest

from holdfast.benchmarks.testing.parity_cluster import DEADLINE_S, JOB, TOKEN, ParityCluster, wait_for
from holdfast.ckpt.ipc.daemon import own_socket
from holdfast.ckpt.ipc.rpc import Channel
from holdfast.ckpt.ipc.sockets import listen
from holdfast.ckpt.parity import rebuild, windows
from holdfast.ckpt.parity.local_snapshots import Local
from holdfast.ckpt.parity.options import ParityOptions
from holdfast.ckpt.parity.peers import Peers
from holdfast.ckpt.parity.reader import ParityReader
from holdfast.ckpt.parity.service import ParityService
from holdfast.ckpt.saver.decoded_share import DecodedShare
from holdfast.proto.errors import PeerLost, SnapshotError
from holdfast.proto.messages.replacements import Replacements
from holdfast.proto.net.address import join

from support.protected import Host
from support.variants import long_except

pytestmark = pytest.mark.job


class ThreadHost(Host):
    def start_parity_service(self):
        peers = listen("127.0.0.1", 0, backlog=16)[0]
        self.address = join(*peers.getsockname()[:2])
        control = own_socket(self.control, "protector")
        self.service = ParityService(self.manager_socket, control, peers, job=JOB, token=TOKEN, options=ParityOptions())
        self.thread = threading.Thread(target=self.service.run, daemon=True)
        self.thread.start()

    def kill(self):
        self.service.stop("killed")
        self.thread.join(DEADLINE_S)
        super().kill()


class ThreadCluster(ParityCluster):
    host_class = ThreadHost

    def rebuild(self, host, slot, step):
        with self.hosts[host].client() as client:
            rebuilt = client.rebuild(slot, step, deadline_s=DEADLINE_S)
        self.check(self.hosts[host], slot, rebuilt.index, step)
        return rebuilt.source

    def replace(self, **order):
        """Announce that host 2 takes over slot 0."""
        self.number += 1
        addresses = {host.number: host.address for host in self.live()}
        for host in self.live():
            with host.client() as client:
                client.topology(self.number, host.number, addresses, self.placement, Replacements(2, {0: 2}, **order))


@pytest.fixture
def cluster():
    """Three hosts with parity of steps 1 and 2. The ranks know only that step 1 is protected."""
    with contextlib.closing(ThreadCluster(dict.fromkeys(range(3), 50_000), 3)) as made:
        made.start()
        made.tell(made.place("xor"))
        for step in (1, 2):
            made.write(step)
            made.wait_protected(step)
        for host in made.hosts:
            with host.client() as client:
                client.keep(1)
        yield made


def after_survey(monkeypatch, nth, call):
    """Run `call` between the nth survey and the use of its result."""
    survey = rebuild.survey
    results = []

    def intercepted(*arguments, **options):
        found = survey(*arguments, **options)
        results.append(found)
        if len(results) == nth:
            call()
        return found

    monkeypatch.setattr(rebuild, "survey", intercepted)


def test_a_replica_copies_a_share_whose_parity_was_replaced_after_a_faster_host_decoded_it(cluster, monkeypatch):
    """Under DDP, every host needs the lost share. Once its new host has it, the new placement's parity is encoded."""
    cluster.hosts[0].kill()
    cluster.home[0] = 1
    cluster.tell(cluster.place("mirror"))

    def overtake():
        assert cluster.rebuild(host=1, slot=0, step=2) == "parity"
        cluster.wait_protected(2)

    after_survey(monkeypatch, 1, overtake)
    assert cluster.rebuild(host=2, slot=0, step=2) == "copy"


def test_a_rebuild_waits_for_a_snapshot_that_its_parity_service_has_not_digested_yet(cluster, monkeypatch):
    """Ranks report what the manager holds, and the parity service follows it at a lower priority."""
    may_digest = threading.Event()
    make_record = Local.make_record
    monkeypatch.setattr(Local, "make_record", lambda *given: may_digest.wait(DEADLINE_S) and make_record(*given))
    cluster.write(3, [1])
    after_survey(monkeypatch, 4, may_digest.set)
    assert cluster.rebuild(host=2, slot=1, step=3) == "copy"


def test_a_host_that_misses_the_first_survey_is_asked_again(cluster, monkeypatch):
    def timed_out(*_):
        raise PeerLost("timed out")

    monkeypatch.setattr(Peers, "survey", timed_out)
    after_survey(monkeypatch, 1, monkeypatch.undo)
    assert cluster.rebuild(host=2, slot=1, step=2) == "copy"


# ---- the survivors decode ----------------------------------------------------------------------------------

LOST_BYTES = 6_000_001
SPARE = 5


@pytest.fixture(scope="module")
def after_loss():
    """Four survivors of five hosts with rs:4+1, and a spare."""
    with contextlib.closing(ThreadCluster(dict.fromkeys(range(5), LOST_BYTES), 6)) as made:
        made.start(range(5))
        made.tell(made.place("rs:4+1"))
        made.write(1)
        made.wait_protected(1)
        made.hosts[0].kill()
        made.start([SPARE])
        made.tell(made.placement)
        yield made


@pytest.fixture
def wide(after_loss, monkeypatch):
    monkeypatch.setattr(windows, "WINDOW_BLOCKS", 1)
    yield after_loss
    after_loss.hosts[SPARE].writer.drop(0, 0)


@pytest.fixture
def decoded(monkeypatch):
    """The bytes that each host has decoded from parity."""
    counts, lock, reader = Counter(), threading.Lock(), windows._reader

    def counted(sources, window, avoid):
        with lock:
            counts[sources.me()] += (window.wanted.stop - window.wanted.start) * (window.k > 1)
        return reader(sources, window, avoid)

    monkeypatch.setattr(windows, "_reader", counted)
    return counts


def test_the_spare_receives_the_lost_state_once_and_every_survivor_decodes_a_share(wide, decoded, monkeypatch):
    peers, receive = wide.hosts[SPARE].service._peers, Channel._some
    borrow, channels, received = peers.borrow, set(), []

    def borrowed(*arguments, **options):
        channels.add(channel := borrow(*arguments, **options))
        return channel

    def counted(channel, *arguments):
        count = receive(channel, *arguments)
        received.append(count * (channel in channels))
        return count

    monkeypatch.setattr(peers, "borrow", borrowed)
    monkeypatch.setattr(Channel, "_some", counted)
    assert wide.rebuild(host=SPARE, slot=0, step=1) == "parity"
    assert LOST_BYTES <= sum(received) <= 1.2 * LOST_BYTES
    assert decoded.keys() == {1, 2, 3, 4}
    assert decoded.total() == wide.placement.slots[0].nbytes


def test_a_saver_with_room_decodes_a_lost_share_once(wide, decoded):
    with contextlib.closing(ParityReader(wide.hosts[1].control, job=JOB, token=TOKEN)) as parity:
        share = DecodedShare(parity.survey(wide.hosts[1].writer).open(0, 1), lambda: None)
        assert [bytes(share.view(entry)) for entry in share.entries] == wide.content(0, 1)
    assert decoded.total() == wide.placement.slots[0].nbytes


@pytest.mark.parametrize("fault", long_except(["wrong bytes", "broken connection"], "wrong bytes"))
def test_the_spare_decodes_a_window_itself_if_a_survivor_fails_at_it(wide, decoded, monkeypatch, fault):
    decode, broken = windows._decode, wide.hosts[2].service._sources

    def faulty(reader, window, room):
        for data in decode(reader, window, room):
            if reader._sources is broken and fault == "broken connection":
                raise ConnectionResetError
            if reader._sources is broken:
                data[-1] ^= 1
            yield data

    monkeypatch.setattr(windows, "_decode", faulty)
    assert wide.rebuild(host=SPARE, slot=0, step=1) == "parity"
    assert decoded[SPARE] > 0


def test_a_corrupt_shard_that_no_other_replaces_leaves_nothing_to_restore(cluster):
    cluster.hosts[0].kill()
    mapped = cluster.hosts[1].buffers[1, 1]
    for entry in mapped.buffer.read(2).entries:
        mapped.buffer.view(entry)[0] ^= 1
    cluster.start([0])
    cluster.tell(cluster.placement)
    with pytest.raises(SnapshotError, match="too few intact shards"):
        cluster.rebuild(host=0, slot=0, step=2)
    assert not any(info.whole for info in cluster.hosts[0].writer.list() if info.slot == 0)


# ---- beside the setup --------------------------------------------------------------------------------------


def lose_first_host(cluster, decoded, step, **order):
    """Wait until host 2 has decoded slot 0 of `step`, which no rank has requested."""
    cluster.hosts[0].kill()
    cluster.replace(decoded=(0,), **order)
    wait_for(lambda: decoded.total() == cluster.placement.slots[0].nbytes, "nothing is decoded")
    assert cluster.hosts[2].states()[0, 0] == ("FILLING", step), "ranks must not report it"


@pytest.mark.parametrize(("order", "step", "hosts"), [({}, 2, (2, 1)), ({"avoided_step": 2}, 1, (1, 2))])
def test_a_new_host_decodes_before_any_request_and_no_host_decodes_again(cluster, decoded, order, step, hosts):
    lose_first_host(cluster, decoded, step, **order)
    assert cluster.rebuild(host=hosts[0], slot=0, step=step) == "parity"
    cluster.rebuild(host=hosts[1], slot=0, step=step)
    assert decoded.total() == cluster.placement.slots[0].nbytes


@pytest.mark.parametrize("host", long_except([1, 2], 2))
def test_a_wrong_prediction_gives_way_to_the_requested_step(cluster, decoded, host):
    lose_first_host(cluster, decoded, 2)
    assert cluster.rebuild(host=host, slot=0, step=1) == "parity"
    assert cluster.hosts[2].states()[0, 0] == ("SEALED", 1)


def test_nothing_is_rebuilt_into_the_buffers_of_a_rank_that_has_resumed(cluster, decoded):
    lose_first_host(cluster, decoded, 2)
    with cluster.hosts[2].client("rank") as client:
        client.resumed(0)
    assert cluster.rebuild(host=1, slot=0, step=2) == "parity"
    assert cluster.hosts[2].states()[0, 0] == ("FILLING", 2)
