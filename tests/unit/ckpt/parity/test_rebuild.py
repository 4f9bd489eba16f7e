"""A rebuild succeeds whenever the snapshot managers hold enough, even if its first survey does not show that.

The parity services run in threads of this process, so that a test can hold one of them at an exact point.
"""

import contextlib
import threading

import pytest

from holdfast.benchmarks.testing.parity_cluster import DEADLINE_S, JOB, TOKEN, ParityCluster, ParityHost
from holdfast.ckpt.ipc.daemon import own_socket
from holdfast.ckpt.ipc.sockets import listen
from holdfast.ckpt.parity import rebuild
from holdfast.ckpt.parity.local_snapshots import Local
from holdfast.ckpt.parity.options import ParityOptions
from holdfast.ckpt.parity.peers import Peers
from holdfast.ckpt.parity.service import ParityService
from holdfast.proto.errors import PeerLost
from holdfast.proto.net.address import join

pytestmark = pytest.mark.job


class ThreadHost(ParityHost):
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
