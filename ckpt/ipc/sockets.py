"""Listening sockets for both families of addresses, made in this one place; and waiting for any one descriptor."""

from __future__ import annotations

import fcntl
import select
import socket
import struct
from typing import Final, Protocol

from holdfast.proto.address import bare_host, join

_CREDENTIALS: Final = struct.Struct("3i")
_SIOCGIFADDR: Final = 0x8915  # man 7 netdevice; Python does not name it


class HasDescriptor(Protocol):
    """A file, a socket."""

    def fileno(self) -> int:
        """Its descriptor."""
        ...


def readable(what: int | HasDescriptor, timeout_s: float = 0.0) -> bool:
    """Whether there is something to read, or an end, within `timeout_s`; of a pidfd: whether that process has ended.

    By poll: select() refuses descriptors above 1023, which a process with many connections or files has.
    """
    poller = select.poll()
    poller.register(what, select.POLLIN)
    return bool(poller.poll(1000 * timeout_s))


def has_ended(sock: socket.socket) -> bool:
    """Whether the peer has closed the connection, or another thread the socket. Reads nothing and never waits."""
    poller = select.poll()
    try:
        poller.register(sock, select.POLLRDHUP)
    except ValueError:
        return True
    return bool(poller.poll(0))


def listen(host: str, port: int = 0, *, backlog: int = 64) -> tuple[socket.socket, str]:
    """A socket that listens on this host's address or name; port 0 takes a free one. Returns it with its HOST:PORT.

    Raises OSError.
    """
    found = socket.getaddrinfo(bare_host(host), port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    family, address = found[0][0], found[0][4]
    listener = socket.create_server(address[:2], family=family, backlog=backlog)
    return listener, join(host, listener.getsockname()[1])


def user_of(sock: socket.socket) -> int:
    """Who is at the other end of a unix socket; the kernel vouches for it."""
    _, uid, _ = _CREDENTIALS.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    return int(uid)


def interface_of(address: str) -> str:
    """The network interface of this host that has that IPv4 address; "" if none is known to."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asked:
        for _, name in socket.if_nameindex():
            try:
                found = fcntl.ioctl(asked, _SIOCGIFADDR, struct.pack("256s", name.encode()))
            except OSError:
                continue  # it has no address
            if socket.inet_ntoa(found[20:24]) == address:
                return name
    return ""
