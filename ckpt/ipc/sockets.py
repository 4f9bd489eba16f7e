"""Socket helpers: IPv4 and IPv6 listeners, peer credentials, and waiting on a single descriptor."""

import select
import socket
import struct
from typing import IO, Any, Final

from holdfast.proto.net.address import bare_host, join

_CREDENTIALS: Final = struct.Struct("3i")


def readable(what: int | socket.socket | IO[Any], timeout_s: float = 0.0) -> bool:
    """Whether data or end of file arrives within `timeout_s`.

    Uses poll(), because select() rejects descriptors above 1023, which a process with many open files has.
    """
    poller = select.poll()
    poller.register(what, select.POLLIN)
    return bool(poller.poll(1000 * timeout_s))


def has_ended(sock: socket.socket) -> bool:
    """Whether the peer or another thread has closed the socket. Never reads and never blocks."""
    poller = select.poll()
    try:
        poller.register(sock, select.POLLRDHUP)
    except ValueError:
        return True
    return bool(poller.poll(0))


def listen(host: str, port: int = 0, *, backlog: int = 64) -> tuple[socket.socket, str]:
    """Listen on a local address or host name, and return the socket with its HOST:PORT.

    Port 0 picks a free port. Raises OSError.
    """
    found = socket.getaddrinfo(bare_host(host), port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    family, address = found[0][0], found[0][4]
    listener = socket.create_server(address[:2], family=family, backlog=backlog)
    return listener, join(host, listener.getsockname()[1])


def user_of(sock: socket.socket) -> int:
    """Return the user ID of a unix socket's peer, as reported by the kernel."""
    _, uid, _ = _CREDENTIALS.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    return int(uid)
