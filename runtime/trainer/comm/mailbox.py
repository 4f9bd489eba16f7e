"""Matches one generation's messages with their receives, and wakes the threads that wait for them. No sockets.

Messages and receives are matched in order by sender and tag. A message that arrives early is buffered until its receive
is posted. Invariants:

- A wait ends as soon as the generation ends, regardless of the peer and the connection.
- A message has exactly the size of its receive; otherwise waiting for it raises an error.
"""

import contextlib
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from queue import Empty, SimpleQueue
from typing import Final

import numpy as np

from holdfast.proto.errors import Fenced, PeerLost, ProtocolViolation

Bytes = np.ndarray[tuple[int], np.dtype[np.uint8]]
WAIT_S: Final = 1800.0
"""Not a failure detector: a peer may spend this long compiling or in a debugger before the step is repeated."""


@dataclass(slots=True, eq=False)
class Message:
    """A send or a receive. It keeps its memory alive, which may still be accessed after its generation has ended."""

    data: Bytes
    source: int = -1
    """The sending rank, for a receive."""
    done: bool = False
    error: str = ""
    optional: bool = False
    """It may never be sent."""

    @staticmethod
    def signal() -> Message:
        """A message without data, which stands for an operation that does not use the sockets."""
        return Message(np.empty(0, np.uint8))


@dataclass(frozen=True, slots=True)
class Compound:
    """Several operations, and what remains to be done when all of them have completed."""

    parts: Sequence[Work]
    finish: Callable[[], object] = lambda: None
    """Runs in the waiting thread, whose stream is the one that uses the data."""


Work = Message | Compound
"""An operation in progress. Pass it to `Group.wait`."""


def complete(work: Work, wait: Callable[[Message], None]) -> None:
    """Call `wait` for each message of an operation, and finish it."""
    if not isinstance(work, Compound):
        return wait(work)
    for part in work.parts:
        complete(part, wait)
    work.finish()


def damage_on(source: int, target: int) -> str:
    """The reason for ending a generation in which data has failed its checksum."""
    return f"data from rank {source} to rank {target} arrived damaged"


class Mailbox:
    """The pending messages and receives of one generation. Thread-safe."""

    def __init__(self, generation: int) -> None:
        self.generation = generation
        self.sent: defaultdict[int, int] = defaultdict(int)
        """Peer -> the number of messages. A difference from the peer's `received` shows which transfer is stuck."""
        self.received: defaultdict[int, int] = defaultdict(int)
        self.blocks_device = False
        """Whether the rank's GPU waits for a transfer. It then makes no progress, but is not hung."""
        self._lock = threading.Lock()
        self._posted: dict[tuple[int, int], deque[Message]] = {}
        self._arrived: dict[tuple[int, int], deque[Bytes]] = {}
        self._waiting: dict[Message, SimpleQueue[None]] = {}
        self._fenced: Fenced | None = None
        self._broken = ""
        self._ended: dict[int, str] = {}
        self._listeners: dict[int, Callable[[int, Bytes], None]] = {}

    # ---- called by senders and receivers --------------------------------------------------------------

    def listen(self, tag: int, listener: Callable[[int, Bytes], None]) -> None:
        """Pass the source and data of each message with this tag to `listener`, in the connection's thread."""
        self._listeners[tag] = listener

    def post(self, receive: Message, tag: int) -> None:
        """Post a receive for the next message from its source with this tag."""
        with self._lock:
            data = _first(self._arrived, (receive.source, tag))
            if data is None:
                self._posted.setdefault((receive.source, tag), deque()).append(receive)
                return
        self._fill(receive, data)

    def wait(self, message: Message, *, forever: bool = False) -> None:
        """Wait for completion. Raises Fenced, PeerLost, or ProtocolViolation if the message has the wrong size."""
        waker: SimpleQueue[None] | None = None
        with self._lock:
            if not (message.done or self.over or message.source in self._ended):
                message.optional = forever
                waker = self._waiting[message] = SimpleQueue()
        if waker is not None:
            with contextlib.suppress(Empty):
                waker.get(timeout=None if forever else WAIT_S)
        if self._fenced is not None or not message.done:
            self.check()
            why = self._ended.get(message.source, f"no message arrived for {WAIT_S:.0f} s")
            raise PeerLost(f"communication failed: {why}", generation=self.generation)
        if message.error:
            raise ProtocolViolation(message.error, generation=self.generation)

    @property
    def is_awaited(self) -> bool:
        """Whether a thread waits for an operation that a peer must complete."""
        with self._lock:
            return any(not message.optional for message in self._waiting)

    @property
    def over(self) -> bool:
        """Whether nothing can be sent or received any more."""
        return self._fenced is not None or bool(self._broken)

    def check(self) -> None:
        """Raise Fenced or PeerLost if the generation has ended."""
        if self._fenced is not None:
            raise self._fenced.again()
        if self._broken:
            raise PeerLost(f"communication failed: {self._broken}", generation=self.generation)

    # ---- called by connections ------------------------------------------------------------------------

    def claim(self, source: int, tag: int, nbytes: int) -> Message | None:
        """Return the receive to read a message into. If None, read it into new memory and pass that to deliver()."""
        with self._lock:
            posted = self._posted.get((source, tag))
            return _first(self._posted, (source, tag)) if posted and len(posted[0].data) == nbytes else None

    def deliver(self, source: int, tag: int, data: Bytes) -> None:
        """Deliver a complete message for which claim() found no receive."""
        if tag in self._listeners and not self.over:
            return self._listeners[tag](source, data)
        with self._lock:
            receive = _first(self._posted, (source, tag))
            if receive is None:
                if not self.over:
                    self._arrived.setdefault((source, tag), deque()).append(data)
                return
        self._fill(receive, data)

    def finish(self, message: Message) -> None:
        """Mark a message as complete, and wake the thread that waits for it."""
        with self._lock:
            message.done = True
            waker = self._waiting.pop(message, None)
        if waker is not None:
            waker.put(None)

    def end_of(self, source: int, why: str) -> None:
        """Record that `source` closed its connection. This is an error only if a message from it is awaited."""
        with self._lock:
            self._ended[source] = why
            for message in [message for message in self._waiting if message.source == source]:
                self._waiting.pop(message).put(None)

    def fail(self, why: str | Fenced) -> None:
        """Fail all current and future waits, and drop all messages. Fenced takes precedence over a connection error."""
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
                f"rank {receive.source} sent {len(data)} bytes where {len(receive.data)} were expected: check that all "
                "ranks build the same layers"
            )
        self.finish(receive)


def _first[T](queues: dict[tuple[int, int], deque[T]], key: tuple[int, int]) -> T | None:
    """Pop the first item of a queue, and remove the queue if that empties it."""
    queue = queues.get(key)
    if queue is None:
        return None
    if len(queue) == 1:
        del queues[key]
    return queue.popleft()
