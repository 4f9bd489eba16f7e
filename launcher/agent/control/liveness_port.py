"""The agent's liveness port: a socket that accepts connections for as long as the agent is alive.

A refused connection proves to other hosts that the agent is dead. A leader that probes the port also sends its own
address, as a hint (AgentProtocol.on_probed). The port never answers, and ignores what is not signed with the token.

Until a rank protects its state, an agent that exits because its script has ended sends a farewell to the other ports,
so that the other hosts do not treat it as lost.
"""

import contextlib
import socket
from collections.abc import Callable
from typing import Final, Literal

from holdfast.ckpt.ipc.sockets import listen
from holdfast.proto.net.address import split
from holdfast.proto.net.channel import signed

from ..event_loop import Loop

MESSAGE_BYTES: Final = 400
READ_S: Final = 1.0
PENDING_MAX: Final = 16

Ending = Literal["finished", "failed"]


def farewell(token: str, ending: Ending) -> str:
    """The farewell message for this ending. Only a host with the job's token can produce it."""
    return signed(token, f"farewell {ending}")


def refuses(address: str, timeout_s: float, message: str = "") -> bool:
    """Whether the port refuses connections, which proves its process gone. A timeout does not. Sends `message`."""
    try:
        with socket.create_connection(split(address), timeout_s) as connection:
            connection.sendall(message.encode())
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return False


def accepts(address: str, timeout_s: float) -> bool:
    """Whether the port accepts connections, which proves that its process exists."""
    with contextlib.suppress(OSError, ValueError), socket.create_connection(split(address), timeout_s):
        return True
    return False


class LivenessPort:
    """The listening side. It runs in the loop thread."""

    def __init__(self, loop: Loop, host: str, on_probed: Callable[[str], None]) -> None:
        """`on_probed` is called with the text that a caller has sent."""
        self._loop = loop
        self._on_probed = on_probed
        self._pending: set[socket.socket] = set()
        self._listener, self.address = listen(host)
        self._listener.setblocking(False)
        loop.watch(self._listener.fileno(), self._accept)

    def _accept(self) -> None:
        try:
            caller = self._listener.accept()[0]
        except OSError:
            return
        if len(self._pending) >= PENDING_MAX:
            caller.close()
            return
        caller.setblocking(False)
        self._pending.add(caller)
        self._loop.watch(caller.fileno(), lambda: self._read(caller))
        self._loop.later(READ_S, lambda: self._read(caller))

    def _read(self, caller: socket.socket) -> None:
        if caller not in self._pending:
            return
        self._pending.remove(caller)
        self._loop.unwatch(caller.fileno())
        with caller, contextlib.suppress(OSError):
            self._on_probed(caller.recv(MESSAGE_BYTES).decode(errors="replace"))

    def close(self) -> None:
        """Refuse connections from now on (any thread, once the loop has stopped)."""
        for one in (self._listener, *self._pending):
            one.close()
