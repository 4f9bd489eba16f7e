"""Socket helpers: IPv4 and IPv6 listeners, peer credentials, and waiting on a single descriptor."""

from __future__ import annotations

import contextlib
import fcntl
import select
import socket
import struct
from typing import IO, Any, Final

from holdfast.proto.net.address import bare_host, join

_CREDENTIALS: Final = struct.Struct("3i")
_SIOCGIFADDR: Final = 0x8915  # man 7 netdevice; Python does not name it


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


def interface_of(address: str) -> str:
    """Return the local network interface with that IPv4 address, or "" if none is found."""
    return next((name for name, found in _ipv4_addresses().items() if found == address), "")


def interface_addresses() -> dict[str, str]:
    """Return an address of each local network interface that has one: IPv4, or else global IPv6."""
    found = _ipv4_addresses()
    with contextlib.suppress(FileNotFoundError), open("/proc/net/if_inet6") as table:  # absent without IPv6
        for address, _, _, scope, _, name in map(str.split, table):
            if scope == "00":
                found.setdefault(name, socket.inet_ntop(socket.AF_INET6, bytes.fromhex(address)))
    return found


def _ipv4_addresses() -> dict[str, str]:
    found = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asked:
        for _, name in socket.if_nameindex():
            with contextlib.suppress(OSError):  # it has no address
                reply = fcntl.ioctl(asked, _SIOCGIFADDR, struct.pack("256s", name.encode()))
                found[name] = socket.inet_ntoa(reply[20:24])
    return found
