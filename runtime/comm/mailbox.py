"""The messages of one generation: which receive each is for, and who waits for what. No sockets.

    post(receive) ──┐  matched by sender and tag, in their order     a message that comes first is kept until its
    a message     ──┴▶ the receive is done ──▶ wait() returns        receive is posted

Any thread may call. Invariants:

* a wait ends as soon as the generation does, whatever its peer and its connection do;
* a message has exactly the size of its receive, or waiting for it raises.
"""

from __future__ import annotations

import contextlib
import threading
from collections import deque
from dataclasses import dataclass
from queue import Empty, SimpleQueue
from typing import Final, TypeVar

import numpy as np

from holdfast.proto.errors import Fenced, PeerLost, ProtocolViolation

Bytes = np.ndarray[tuple[int], np.dtype[np.uint8]]
T = TypeVar("T")
WAIT_S: Final = 1800.0
"""Not a detector: a peer may compile, or be debugged, for as long as that before a step is redone."""


@dataclass(slots=True, eq=False)
class Message:
    """One that is sent, or waited for. It keeps its memory alive, which may be in use beyond its generation."""

    data: Bytes
    source: int = -1
    """Of a receive."""
    done: bool = False
    error: str = ""


class Mailbox:
    """See the module's docstring."""

    def __init__(self, generation: int) -> None:
        self.generation = generation
        self._lock = threading.Lock()
        self._posted: dict[tuple[int, int], deque[Message]] = {}
        self._arrived: dict[tuple[int, int], deque[Bytes]] = {}
        self._waiting: dict[Message, SimpleQueue[None]] = {}
        self._fenced: Fenced | None = None
        self._broken = ""
        self._ended: dict[int, str] = {}

    # ---- who sends and receives -----------------------------------------------------------------------

    def post(self, receive: Message, tag: int) -> None:
        """Have the next message of its source with that tag go there."""
        with self._lock:
            data = _first(self._arrived, (receive.source, tag))
            if data is None:
                self._posted.setdefault((receive.source, tag), deque()).append(receive)
                return
        self._fill(receive, data)

    def wait(self, message: Message, *, forever: bool = False) -> None:
        """Until it is done. Raises Fenced, PeerLost, or ProtocolViolation for a message of another size."""
        waker: SimpleQueue[None] | None = None
        with self._lock:
            if not (message.done or self.over or message.source in self._ended):
                waker = self._waiting[message] = SimpleQueue()
        if waker is not None:
            with contextlib.suppress(Empty):
                waker.get(timeout=None if forever else WAIT_S)
        if self._fenced is not None or not message.done:
            self.check()
            why = self._ended.get(message.source, f"nothing came for {WAIT_S:.0f} s")
            raise PeerLost(f"communication broke: {why}", generation=self.generation)
        if message.error:
            raise ProtocolViolation(message.error, generation=self.generation)

    @property
    def over(self) -> bool:
        """Whether nothing can be sent or received any more."""
        return self._fenced is not None or bool(self._broken)

    def check(self) -> None:
        """Raise Fenced or PeerLost if it is over."""
        if self._fenced is not None:
            raise self._fenced.again()
        if self._broken:
            raise PeerLost(f"communication broke: {self._broken}", generation=self.generation)

    # ---- connections ----------------------------------------------------------------------------------

    def claim(self, source: int, tag: int, nbytes: int) -> Message | None:
        """The receive that a message is to be read into; None: it is to be read elsewhere, and given to deliver()."""
        with self._lock:
            posted = self._posted.get((source, tag))
            return _first(self._posted, (source, tag)) if posted and len(posted[0].data) == nbytes else None

    def deliver(self, source: int, tag: int, data: Bytes) -> None:
        """A whole message, for a receive that was not there when it began."""
        with self._lock:
            receive = _first(self._posted, (source, tag))
            if receive is None:
                if not self.over:
                    self._arrived.setdefault((source, tag), deque()).append(data)
                return
        self._fill(receive, data)

    def finish(self, message: Message) -> None:
        """It is done."""
        with self._lock:
            message.done = True
            waker = self._waiting.pop(message, None)
        if waker is not None:
            waker.put(None)

    def end_of(self, source: int, why: str) -> None:
        """That rank sends nothing more. No error unless something of it is waited for: it may be done."""
        with self._lock:
            self._ended[source] = why
            for message in [message for message in self._waiting if message.source == source]:
                self._waiting.pop(message).put(None)

    def fail(self, why: str | Fenced) -> None:
        """End every wait, now and later, and let go of all messages. A fence counts before what broke."""
        with self._lock:
            if isinstance(why, Fenced):
                self._fenced = self._fenced or why
            else:
                self._broken = self._broken or why
            waiting, self._waiting, self._posted, self._arrived = self._waiting, {}, {}, {}
        for waker in waiting.values():
            waker.put(None)

    def _fill(self, receive: Message, data: Bytes) -> None:
        if len(data) == len(receive.data):
            receive.data[:] = data
        else:
            receive.error = (
                f"rank {receive.source} sent {len(data)} bytes where {len(receive.data)} were expected: do all ranks "
                "make the same layers?"
            )
        self.finish(receive)


def _first(queues: dict[tuple[int, int], deque[T]], key: tuple[int, int]) -> T | None:
    """Take the first of a queue; one that is empty then goes."""
    queue = queues.get(key)
    if queue is None:
        return None
    if len(queue) == 1:
        del queues[key]
    return queue.popleft()
