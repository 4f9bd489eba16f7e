"""The agent socket, on which a rank sends its hello, receives its lease page and learns the coordinator's address.

    rank ──{"hello": {rank, incarnation, own_loop}}──▶ agent ──{"welcome": {...}} + lease page──▶ rank
    rank ──{"config_error"} | {"done"}───────────────▶       ──{"coordinator": "host:port"}─────▶

When the connection closes, the rank concludes that the agent is gone. Messages are JSON lines over an abstract Unix
socket, and only processes of the same user are accepted.
"""

import json
import os
import socket
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from holdfast.ckpt.ipc.sockets import user_of
from holdfast.proto.messages.rank import RestartPolicy

from ..event_loop import Loop

LINE_LIMIT: Final = 1 << 20
"""The longest message of a rank lists the names of a few thousand modules."""


@dataclass(frozen=True, slots=True)
class Welcome:
    """The answer to an accepted hello: the slot, the message, and the lease page's descriptor."""

    local_rank: int
    message: dict[str, Any]
    lease_fd: int


@dataclass(slots=True, eq=False)
class Connection:
    """One rank's connection. `local_rank` is -1 until its hello has been accepted."""

    socket: socket.socket
    local_rank: int = -1
    buffer: bytearray = field(default_factory=bytearray)


@dataclass(eq=False)
class AgentSocket:
    """The server side of the socket. Methods are called by the loop thread unless they say otherwise."""

    loop: Loop
    on_hello: Callable[[int, int, RestartPolicy], Welcome | None]
    """Gets the rank, its incarnation and its API's policy, and returns None to refuse."""
    on_message: Callable[[int, dict[str, Any]], None]
    """Gets the local rank and a message."""

    def __post_init__(self) -> None:
        self._connections: set[Connection] = set()
        self._listener: socket.socket | None = None

    def listen(self, name: str) -> None:
        """Accept connections under this abstract name. Call it before the loop starts."""
        listener = self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        listener.bind("\0" + name)
        listener.listen(128)
        listener.setblocking(False)
        self.loop.watch(listener.fileno(), partial(self._accept, listener))

    def push(self, message: dict[str, Any]) -> None:
        """Send a message to every rank whose hello was accepted."""
        data = json.dumps(message).encode() + b"\n"
        for connection in [c for c in self._connections if c.local_rank >= 0]:
            try:
                connection.socket.send(data)
            except OSError:
                self._drop(connection)

    def drop(self, local_rank: int) -> None:
        """Close the connections of a slot's process, which is dead or being killed."""
        for connection in [c for c in self._connections if c.local_rank == local_rank]:
            self._drop(connection)

    def drain(self, local_rank: int) -> None:
        """Handle what a slot's process has sent so far."""
        for connection in [c for c in self._connections if c.local_rank == local_rank]:
            self._read(connection)

    def close(self) -> None:
        """Close everything (any thread, once the loop has stopped)."""
        if self._listener is not None:
            self._listener.close()
        for connection in self._connections:
            connection.socket.close()
        self._connections.clear()

    # ---- callbacks ----------------------------------------------------------------------------------

    def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                accepted, _ = listener.accept()
            except BlockingIOError:
                return
            if user_of(accepted) != os.getuid():
                accepted.close()
                continue
            accepted.setblocking(False)
            connection = Connection(accepted)
            self._connections.add(connection)
            self.loop.watch(accepted.fileno(), partial(self._read, connection))

    def _read(self, connection: Connection) -> None:
        try:
            data = connection.socket.recv(65536, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self._drop(connection)  # this does not count as a death; only the kernel's report does
            return
        connection.buffer += data
        *lines, rest = connection.buffer.split(b"\n")
        connection.buffer = rest
        try:
            for line in lines:
                self._handle(connection, json.loads(line))
        except ValueError, TypeError, KeyError, AttributeError:
            self._drop(connection)
        if len(rest) > LINE_LIMIT:
            self._drop(connection)

    def _handle(self, connection: Connection, message: dict[str, Any]) -> None:
        hello = message.get("hello")
        if hello is None:
            if connection.local_rank >= 0:
                self.on_message(connection.local_rank, message)
            return
        policy = RestartPolicy.RESTART_ALL if hello.get("own_loop") else RestartPolicy.REPLACE_ONE
        welcome = self.on_hello(int(hello["rank"]), int(hello["incarnation"]), policy)
        if welcome is None:
            self._drop(connection)
            return
        data = json.dumps({"welcome": welcome.message}).encode() + b"\n"
        try:
            socket.send_fds(connection.socket, [data], [welcome.lease_fd])
        except OSError:
            self._drop(connection)
            return
        connection.local_rank = welcome.local_rank

    def _drop(self, connection: Connection) -> None:
        if connection in self._connections:
            self._connections.discard(connection)
            self.loop.unwatch(connection.socket.fileno())
            connection.socket.close()
