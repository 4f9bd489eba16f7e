"""Passes the ranks' records (memory/records.py) on to other hosts, and asks those hosts what became of their own.

Invariant: a rank never waits for the network. A record that cannot be sent is dropped.
"""

import contextlib
import logging
import threading
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Any, Final

from holdfast.proto import linux

from ..ipc.rpc import Call, Channel, Operations
from ..ipc.sockets import has_ended
from ..memory.records import RankLocalState, RecordStore, send_record
from .local_snapshots import Local
from .peer_requests import PEERS
from .peers import LOST, Peers

log = logging.getLogger("holdfast.protect")

QUEUED_MAX: Final = 32
FATE_S: Final = 0.5
"""A host that needs longer to answer counts as lost, which costs only a needless snapshot."""


@dataclass(slots=True)
class _Link:
    channel: Channel
    generation: int
    known: dict[int, Collection[str]] = field(default_factory=dict)


class RecordRelay:
    """One host's store of records, and the thread that sends them."""

    def __init__(self, peers: Peers, local: Local, me: Callable[[], int]) -> None:
        self._peers = peers
        self._local = local
        self._me = me
        self._store = RecordStore(self._enqueue)
        self._changed = threading.Condition()
        self._queue: deque[RankLocalState] = deque(maxlen=QUEUED_MAX)
        self._links: dict[int, _Link] = {}
        self.for_ranks: Operations = {**self._store.operations(("rank",)), "record_fate": (("rank",), self._ask_fate)}
        self.for_peers: Operations = {**self._store.operations(PEERS), "record_fate": (PEERS, self._fate)}

    def run(self) -> None:
        """Send records until the process exits."""
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._queue)
                record = self._queue.popleft()
            host = record.label.second_host
            try:
                self._send(host, record)
            except LOST as error:
                log.debug("cannot send records to host %d: %s", host, error)
                self._disconnect(host)
                with self._changed:
                    self._queue = deque((r for r in self._queue if r.label.second_host != host), QUEUED_MAX)

    def _enqueue(self, record: RankLocalState) -> None:
        if record.label.second_host >= 0 and record.label.host == self._me():
            with self._changed:
                self._queue.append(record)
                self._changed.notify()

    def _send(self, host: int, record: RankLocalState) -> None:
        label = record.label
        for other, link in list(self._links.items()):  # In a new generation, a host may have another address.
            if link.generation < label.generation or has_ended(link.channel.sock):
                self._disconnect(other)
        if host not in self._links:
            self._links[host] = _Link(self._peers.borrow(host), label.generation)
        link = self._links[host]
        send_record(link.channel, record, link.known.get(label.rank, ()))
        link.known[label.rank] = record.parts.keys()

    def _disconnect(self, host: int) -> None:
        if (link := self._links.pop(host, None)) is not None:
            link.channel.close()

    def _ask_fate(self, call: Call) -> dict[str, Any]:
        try:
            with contextlib.closing(self._peers.borrow(call.integer("host"), patience_s=FATE_S)) as channel:
                return channel.ask(call.header)[0]
        except LOST:
            return {"fate": "lost"}

    def _fate(self, call: Call) -> dict[str, Any]:
        step = call.integer("step")
        labels = self._store.labels(call.integer("generation"))
        replicas = call.header.get("replicas", ())
        processes = {label.process for label in labels if label.host == self._me() and label.rank in replicas}
        is_pending = not all(map(linux.is_dead, processes)) or self._local.is_behind(step)
        if self._local.find(call.integer("rank"), step) is not None:
            return {"fate": "saved"}
        return {"fate": "pending" if is_pending else "lost"}
