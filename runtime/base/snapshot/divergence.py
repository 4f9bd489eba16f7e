"""Tells the coordinator when ranks that share their snapshots have different states, so that equal ones stay silent.

    each step's record ──▶ the store compares the labels ── only if they differ ──▶ this thread ──▶ coordinator

A host also has the records of the previous host with replicas, so the comparisons connect all ranks of a group.
"""

import threading
from collections.abc import Callable
from contextlib import suppress

from holdfast.ckpt.memory.records import WATCH_S, RecordClient
from holdfast.proto.errors import PeerLost
from holdfast.proto.messages.fingerprint import DIVERGED, Fingerprint


class DivergenceWatch:
    """A thread that waits at this host's store of records during one generation."""

    def __init__(
        self, connect: Callable[[], RecordClient], generation: int, send: Callable[[Fingerprint], None]
    ) -> None:
        self.is_connected = False
        self._connect = connect
        self._generation = generation
        self._send = send
        self._closed = threading.Event()
        threading.Thread(target=self._run, name="holdfast-divergence", daemon=True).start()

    def close(self) -> None:
        """Let the thread end soon."""
        self._closed.set()

    def _run(self) -> None:
        while not self._closed.is_set():
            with suppress(PeerLost), self._connect() as store:
                self._follow(store)
            self._closed.wait(WATCH_S)

    def _follow(self, store: RecordClient) -> None:
        known: list[int] = []
        self.is_connected = True
        try:
            while not self._closed.is_set():
                steps = store.diverged(self._generation, known)
                for step in sorted(set(steps).difference(known)):
                    self._send(Fingerprint(self._generation, step, {DIVERGED: 1}))
                known = steps
        finally:
            self.is_connected = False
