"""One generation's use of a communicator: a thread that connects it and then runs its operations in order.

The thread blocks in the backend so that callers do not. They wait in the generation's mailbox, which frees them as soon
as the generation ends, however long the abort takes.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import timedelta
from queue import SimpleQueue

from torch.distributed import Store

from holdfast.proto.errors import Fenced, PeerLost

from ..device.streams import Mark
from .communicator import Communicators, Operation, Route
from .mailbox import WAIT_S, Mailbox, Message


class RouteStore(Store):
    """The store through which the ranks of one route connect. Each entry is sent to all of them over the sockets.

    Unlike a TCPStore it opens no port, depends on no other rank, and stops waiting when the generation ends.
    """

    def __init__(self, publish: Callable[[str, bytes], None]) -> None:
        super().__init__()
        self._publish = publish
        self._entries: dict[str, bytes] = {}
        self._changed = threading.Condition()
        self._closed = False

    def received(self, key: str, value: bytes) -> None:
        """Another rank has set this entry."""
        with self._changed:
            self._entries[key] = value
            self._changed.notify_all()

    def close(self) -> None:
        """End all waits, now and later."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()

    def wait_for_counts(self, keys: list[str], least: int) -> None:
        """Wait until each of these entries is a number of at least `least`. Raises PeerLost."""

        def reached() -> bool:
            return all(int(self._entries.get(key, b"0")) >= least for key in keys)

        with self._changed:
            self._changed.wait_for(lambda: self._closed or reached(), WAIT_S)
            if not reached():
                raise PeerLost("a peer did not confirm an operation")

    def set(self, key: str, value: str | bytes) -> None:
        """See torch.distributed.Store."""
        data = value.encode() if isinstance(value, str) else bytes(value)
        self.received(key, data)
        self._publish(key, data)

    def get(self, key: str) -> bytes:
        """See torch.distributed.Store."""
        self.wait([key])
        return self._entries[key]

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        """See torch.distributed.Store."""
        with self._changed:
            self._changed.wait_for(lambda: self._closed or self.check(keys), WAIT_S)
        if not self.check(keys):
            raise PeerLost("a peer did not connect")

    def check(self, keys: list[str]) -> bool:
        """See torch.distributed.Store."""
        return all(key in self._entries for key in keys)


class RouteChannel:
    """The queue of operations on one route. Any thread may call."""

    def __init__(self, route: Route, rank: int, pool: Communicators, mailbox: Mailbox, store: RouteStore) -> None:
        self.store = store
        self._route, self._rank, self._pool, self._mailbox = route, rank, pool, mailbox
        self._queue: SimpleQueue[tuple[Operation, Mark, Message] | None] = SimpleQueue()
        self._completed = 0
        self.thread = threading.Thread(target=self._run, name="holdfast-channel", daemon=True)

    def submit(self, operation: Operation, ready: Mark, done: Message) -> None:
        """Queue an operation. The mailbox finishes `done` when it has completed, and fails if it fails."""
        self._queue.put((operation, ready, done))

    def close(self) -> None:
        """End the thread once its current operation has completed or been aborted."""
        self._queue.put(None)
        self.store.close()

    def _confirm(self) -> None:
        """Wait until each rank that sent data reports that its own part was not aborted.

        An aborted NCCL kernel may still signal its peers, whose kernels then complete normally with garbage. gloo
        raises an error instead.
        """
        if self._pool.device.type == "cpu":
            return
        self._completed += 1
        senders = self._route.ranks[:1] if self._route.is_link else self._route.ranks
        if self._rank in senders:
            self.store.set(f"completed/{self._rank}", str(self._completed))
        self.store.wait_for_counts([f"completed/{rank}" for rank in senders], self._completed)

    def _run(self) -> None:
        mailbox, pool = self._mailbox, self._pool
        try:
            communicator = pool.connect(self._route, self._rank, self.store, mailbox)
            while (item := self._queue.get()) is not None:
                communicator.run(item[0], item[1], mailbox)
                self._confirm()
                pool.succeeded()
                mailbox.finish(item[2])
                del item  # it holds the tensors
        except (Fenced, PeerLost) as error:
            mailbox.fail(str(error))
        except Exception as error:  # backends raise many types, and a waiting rank must learn of each
            if not mailbox.over:
                pool.failed(mailbox.generation, error)
            mailbox.fail(f"between ranks {list(self._route.ranks)}: {error}")
