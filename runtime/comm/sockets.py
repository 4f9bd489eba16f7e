"""Finding and waking the sockets that gloo opened: the one way to free a thread that is blocked in gloo.

gloo gives no access to its connections, and opens them when they are first used. So they are found when they are to be
woken, among all that the process has open, by their ports: one end is where a rank of the group listens. They are only
ever shut down, on duplicates, never closed: gloo aborts the process when a descriptor under it disappears, or when its
listener is shut down.
"""

from __future__ import annotations

import os
import socket
import stat
import threading
import time
from collections.abc import Collection, Iterator
from typing import Final

CLOSE_S: Final = 1.5
POLL_S: Final = 0.02


def socket_inodes() -> dict[int, int]:
    """inode -> fd of every socket this process has open now."""
    found: dict[int, int] = {}
    for name in os.listdir("/proc/self/fd"):
        try:
            status = os.fstat(int(name))
        except OSError:
            continue  # the listing's own descriptor, or one closed meanwhile
        if stat.S_ISSOCK(status.st_mode):
            found[status.st_ino] = int(name)
    return found


def _tcp_sockets() -> Iterator[socket.socket]:
    """A duplicate of every one that this process has open now, closed when the next is asked for."""
    for number in socket_inodes().values():
        try:
            duplicate = socket.socket(fileno=os.dup(number))
        except OSError:
            continue
        with duplicate:
            if duplicate.family in (socket.AF_INET, socket.AF_INET6) and duplicate.type == socket.SOCK_STREAM:
                yield duplicate


def listening_ports() -> set[int]:
    """Where this process takes connections."""
    listens = (socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
    return {sock.getsockname()[1] for sock in _tcp_sockets() if sock.getsockopt(*listens)}


def shut_down(own: int, others: Collection[int]) -> set[int]:
    """Shut both directions of each connection to our port `own`, and to one of `others`; returns their inodes.

    Blocked reads and writes on them end within milliseconds.
    """
    inodes = set()
    for sock in _tcp_sockets():
        try:
            if sock.getpeername()[1] in others or sock.getsockname()[1] == own:
                inodes.add(os.fstat(sock.fileno()).st_ino)
                sock.shutdown(socket.SHUT_RDWR)
        except OSError:
            continue  # it listens, or the peer was faster
    return inodes


def await_closed(inodes: Collection[int]) -> None:
    """Wait until gloo has closed these sockets, at most CLOSE_S: it never reads one that no operation has claimed.

    A group that is being destroyed closes sockets without unregistering them. If a duplicate is open then, here or in
    a fork, gloo hears of that socket again and aborts the process. Linux has no event for a descriptor's end.
    """
    pause, deadline = threading.Event(), time.monotonic() + CLOSE_S
    while inodes and time.monotonic() < deadline:
        pause.wait(POLL_S)
        inodes = socket_inodes().keys() & inodes
