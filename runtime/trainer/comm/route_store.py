"""The key-value store through which the ranks of a communicator find each other."""

import threading
from collections.abc import Callable
from datetime import timedelta

from torch.distributed import Store

from holdfast.proto.errors import PeerLost

from .mailbox import WAIT_S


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
