"""One generation's use of the communicators: connects them, watches them for errors, and aborts them at its end.

After a network error, an NCCL operation usually never completes, and no call raises. A thread therefore polls for
errors, and its abort is what frees a training thread that waits for the device.
"""

import json
import threading
import time
from collections import Counter
from collections.abc import Collection
from functools import partial
from typing import Final

import torch

from holdfast.proto.errors import Fenced, PeerLost, is_device_error

from ...base.device.streams import prepare_polling_thread
from .communicator import Communicator, Communicators, Operation
from .data_plane import ControlSockets, Route
from .launch_queue import StreamQueue, ThreadQueue
from .mailbox import Bytes, Mailbox, Message
from .route_store import RouteStore
from .tags import STORE

POLL_S: Final = 0.1


def connection_order(route: Route) -> tuple[int, int, Route]:
    """Sort key that is the same on all ranks. The links of a pipeline connect in two rounds, not one after another."""
    return len(route), route[0] // (route[1] - route[0]) % 2, route


class Connections:
    """Only the training thread may call, except for abort()."""

    def __init__(self, control: ControlSockets, mailbox: Mailbox, pool: Communicators) -> None:
        self._control, self._mailbox, self._pool = control, mailbox, pool
        self._lock = threading.Lock()
        self._ended = threading.Event()
        self._open: dict[Route, Communicator] = {}
        self._closings: Counter[Route] = Counter()
        self._stores: dict[tuple[Route, int], RouteStore] = {}
        self.queue = ThreadQueue(mailbox, self.fail) if pool.stream is None else StreamQueue(pool.stream)
        if isinstance(self.queue, ThreadQueue):
            self._threads = [self.queue.thread]
        else:
            self._threads = [
                threading.Thread(target=self._watch, args=[self.queue], name="holdfast-links", daemon=True)
            ]
        self._threads[0].start()
        mailbox.listen(STORE[0], self._on_store_entry)

    def keep_only(self, routes: Collection[Route]) -> None:
        """Destroy the communicators of all other routes, and connect these."""
        self._pool.discard(lambda one: one.route not in routes and one.route not in self._open)
        for route in sorted(routes, key=connection_order):
            self.get(route)

    def get(self, route: Route) -> Communicator:
        """The communicator of a route. The first call waits for its other ranks. Raises Fenced or PeerLost."""
        self._mailbox.check()
        if route not in self._open:
            done = Message.signal()
            thread = threading.Thread(target=self._connect, args=(route, done), name="holdfast-connect", daemon=True)
            self._threads.append(thread)
            thread.start()
            self._mailbox.wait(done)
        return self._open[route]

    def close(self, route: Route) -> None:
        """Destroy an idle communicator. All of its ranks do so at the same point."""
        if self._open.pop(route, None) is not None:
            self._closings[route] += 1
            self._pool.discard(lambda one: one.route == route)
            self._pool.wait_for_aborts()

    def run(self, communicator: Communicator, operation: Operation) -> None:
        """Launch an operation from an entry of the queue. Raises Fenced or PeerLost."""
        try:
            communicator.run(operation, self._mailbox)
        except Exception as error:  # backends raise many types
            self.fail(f"between ranks {list(communicator.route)}: {error}")
            if not is_device_error(error):
                self._mailbox.check()
            raise

    def check(self, *, only_busy: bool = False) -> None:
        """Raise Fenced or PeerLost if the generation has ended or a communicator has failed."""
        for communicator in [*self._open.values()]:
            if (error := self._pool.error_of(communicator)) and (not only_busy or communicator.is_busy):
                self.fail(f"between ranks {list(communicator.route)}: {error}")
        self._mailbox.check()

    def fail(self, why: str) -> None:
        """End the generation because of the transport."""
        if not self._mailbox.over:
            self._pool.failed(self._mailbox.generation, why)
        self._mailbox.fail(why)
        self.abort()

    def abort(self) -> None:
        """Abort the operations in progress. Call it after the mailbox has failed. Only the first call has an effect."""
        with self._lock:
            if self._ended.is_set():
                return
            self._ended.set()
            for store in self._stores.values():
                store.close()
            if isinstance(self.queue, ThreadQueue):
                self.queue.close()
            self._pool.discard(lambda one: one.is_busy)

    def shut_down(self, timeout_s: float) -> None:
        """After abort(), destroy everything. A thread that is inside torch when Python exits crashes the process."""
        deadline_s = time.monotonic() + timeout_s
        self._pool.discard()
        for thread in self._threads:
            thread.join(max(0.0, deadline_s - time.monotonic()))
        self._pool.wait_for_aborts()

    def _connect(self, route: Route, done: Message) -> None:
        try:
            store = self._store(route, self._closings[route])
            self._open[route] = self._pool.connect(route, self._control.rank, store, self._mailbox)
            self._mailbox.finish(done)
        except BaseException as error:  # The mailbox passes it on to the training thread.
            self.fail(f"between ranks {list(route)}: {error}")

    def _watch(self, queue: StreamQueue) -> None:
        prepare_polling_thread(self._pool.device)
        try:
            while not self._ended.wait(POLL_S):
                self.check(only_busy=True)  # an idle link fails when its peer has finished and exits
                self._mailbox.blocks_device = queue.blocks_device()
        except Fenced, PeerLost:
            self.abort()
        finally:
            self._mailbox.blocks_device = False

    def _store(self, route: Route, closings: int) -> RouteStore:
        with self._lock:
            if (route, closings) not in self._stores:
                self._stores[route, closings] = RouteStore(partial(self._publish, route, closings))
            if self._ended.is_set():
                self._stores[route, closings].close()
            return self._stores[route, closings]

    def _publish(self, route: Route, closings: int, key: str, value: bytes) -> None:
        entry = bytearray(json.dumps([route, closings, key, value.hex()]).encode())
        for peer in route:
            if peer != self._control.rank:
                self._control.isend(torch.frombuffer(entry, dtype=torch.uint8), peer, STORE[0])

    def _on_store_entry(self, src: int, data: Bytes) -> None:
        route, closings, key, value = json.loads(data.tobytes())
        self._store(tuple(route), closings).received(key, bytes.fromhex(value))
