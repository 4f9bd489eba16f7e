"""What a process that a rank forks, as a rule a worker that loads data, must not take with it.

    connections of the rank   cut, or peers and the agent would not see them close when the rank dies
    its life                  ends with the rank's, whatever the worker is doing
    its garbage               left alone: to collect a channel or a group would wait for threads that are not there

This holds for every fork of the process (os.register_at_fork), so for workers that a user's own loader starts, too. The
script's own pipes, the connections that it had before its first Trainer, and what is started as another program, are
left as they are.
"""

from __future__ import annotations

import ctypes
import gc
import os
import signal
import socket
import stat
import threading
from typing import Final

_PR_SET_PDEATHSIG: Final = 1


def part_from_children() -> None:
    """Call it before the rank opens its connections."""
    # gRPC would hold up each fork until its own threads pause, and says so on stderr when they do not.
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    scripts, rank, libc = frozenset(socket_inodes()), os.getpid(), ctypes.CDLL(None)
    lasting = False

    def before() -> None:
        nonlocal lasting
        lasting = threading.current_thread() is threading.main_thread()

    def in_child() -> None:
        if os.getppid() != rank:
            return  # a child's child, or the rank is gone: then its agent ends the whole group
        gc.freeze()
        if lasting:  # the kernel means the thread that forked, not the process
            libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        # With a default timeout, Python makes a socket that it wraps non-blocking: for the rank too, which shares it.
        timeout_s = socket.getdefaulttimeout()
        socket.setdefaulttimeout(None)
        for inode, fd in socket_inodes().items():
            if inode not in scripts and _leads_out(fd):
                _cut(fd)
        socket.setdefaulttimeout(timeout_s)

    os.register_at_fork(before=before, after_in_child=in_child)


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


def _leads_out(fd: int) -> bool:
    """Whether it is a TCP socket or connected to a named one: pipes of `multiprocessing` are pairs without names."""
    with socket.socket(fileno=os.dup(fd)) as sock:
        if sock.family in (socket.AF_INET, socket.AF_INET6):
            return True
        try:
            return sock.family == socket.AF_UNIX and bool(sock.getpeername())
        except OSError:
            return False


def _cut(fd: int) -> None:
    """Put another file in its place: the number stays taken, so that whoever closes it later closes nothing else."""
    nothing = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
    os.dup2(nothing, fd, inheritable=False)
    os.close(nothing)
