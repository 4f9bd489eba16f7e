"""A restarted parity service must get the topology again, and must not wait for a step that is gone."""

import errno
import socket
import threading
from types import SimpleNamespace

from holdfast.ckpt.ipc import rpc
from holdfast.ckpt.parity.encode import Encoder
from holdfast.ckpt.parity.options import ParityOptions
from holdfast.launcher.agent.services.daemons import Protection
from holdfast.launcher.agent.services.process import LocalJob
from holdfast.launcher.messages import Topology


def test_the_agent_sends_the_topology_again_after_it_had_no_free_descriptor(tmp_path, monkeypatch):
    attempts = threading.Semaphore(0)

    def no_descriptor(*_):
        attempts.release()
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(rpc, "socket", SimpleNamespace(**{**vars(socket), "socket": no_descriptor}))
    protection = Protection(
        LocalJob("job", "token", tmp_path), "protector", manager_socket="smp", bind="", on_refused=print
    )
    try:
        protection.topology(Topology(1, {}))
        assert [attempts.acquire(timeout=30.0) for _ in range(2)] == [True, True]
    finally:
        protection.close()


def test_an_encoder_waits_for_the_ranks_only_while_they_still_hold_its_newest_step():
    sources = SimpleNamespace(local=None, peers=None, options=ParityOptions(keep_s=600.0))
    encoder = Encoder(sources, SimpleNamespace(keep=5, protected=lambda: 6), None)
    assert encoder._spare(14, {6, 14})
    assert not encoder._spare(14, {5, 14})
