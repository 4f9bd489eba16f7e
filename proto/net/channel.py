"""Options and helpers that all of Holdfast's gRPC channels share.

* Retries are off. If gRPC retries a call because the server went away before seeing it (GOAWAY), and the server stays
  unreachable, the call never ends and cannot be cancelled (grpcio 1.85; see test_channel.py). Callers reopen their
  streams themselves.
* Proxies are off. Coordinators, agents and ranks connect directly, whatever http_proxy is set to.
* Bandwidth probes are off. The messages are small, and each would be followed by a ping and its reply.
"""

import contextlib
import hmac
from collections.abc import Iterable, Iterator
from queue import Empty, SimpleQueue
from typing import Any, Final

CHANNEL: Final[tuple[tuple[str, int], ...]] = (
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    ("grpc.http2.bdp_probe", 0),
)
TOKEN_HEADER: Final = "holdfast-token"
"""Metadata of every call: a value derived from the job's token (net/tls/channels.py)."""
LEADER_HEADER: Final = "holdfast-leader"
"""Metadata of a rank's session with its host's coordinator: the leader's address, if that is another coordinator."""
VIA: Final = ">"
"""Separator in HOST:PORT>HOST:PORT. The second address is the leader, which is reached through the first."""


def signed(token: str, text: str) -> str:
    """Append a proof that the sender of `text` has the job's token. For the liveness ports, which do not use TLS."""
    return f"{text} {hmac.new(token.encode(), f'liveness {text}'.encode(), 'sha256').hexdigest()}"


def verified(token: str, message: str) -> str:
    """The text of a message from signed(), or "" if it was not signed with this token."""
    text = message.rpartition(" ")[0]
    return text if hmac.compare_digest(message.encode(), signed(token, text).encode()) else ""


class Outbox:
    """A thread-safe queue of messages for one stream. Iterating takes messages until the stream ends."""

    def __init__(self, messages: Iterable[Any] = ()) -> None:
        self._queue: SimpleQueue[Any] = SimpleQueue()
        self.put = self._queue.put
        for message in messages:
            self.put(message)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._queue.get, None)

    def end(self) -> None:
        """End the stream, which stops the iteration."""
        self._queue.put(None)

    def unsent(self) -> list[Any]:
        """Return the messages that the stream did not take. Call this after the stream is over."""
        left: list[Any] = []
        with contextlib.suppress(Empty):
            while True:
                left.append(self._queue.get_nowait())
        self.end()  # the consumer may still be waiting
        return [message for message in left if message is not None]
