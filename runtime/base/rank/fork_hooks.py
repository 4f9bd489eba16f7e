"""Detach processes that a rank forks, usually data loader workers, from the rank's resources.

    connections   closed in the child, or peers and the agent would not see them close when the rank dies
    lifetime      the child is killed when the rank dies, whatever it is doing
    garbage       never collected: collecting a channel or a group would wait for threads that do not exist

The hooks apply to every fork (os.register_at_fork), including the workers of a user's own loader. They do not affect
the script's own pipes, the connections that it had before its first Trainer, or programs that it executes.
"""

import ctypes
import gc
import os
import signal
import socket
import threading
from typing import Final

_PR_SET_PDEATHSIG: Final = 1


def install_fork_hooks() -> None:
    """Install the fork hooks. Call this before the rank opens its connections."""
    # Otherwise gRPC delays each fork until its threads pause, and complains on stderr when they do not.
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")  # it would log a refused handshake, which Holdfast reports itself
    scripts, rank, libc = frozenset(socket_inodes()), os.getpid(), ctypes.CDLL(None)
    lasting = False

    def before() -> None:
        nonlocal lasting
        lasting = threading.current_thread() is threading.main_thread()

    def in_child() -> None:
        if os.getppid() != rank:
            return  # a grandchild, or the rank is gone and its agent kills the process group
        gc.freeze()
        if lasting:  # the kernel ties this signal to the forking thread, not to the process
            libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        # With a default timeout, Python makes a wrapped socket non-blocking, also for the rank that shares it.
        timeout_s = socket.getdefaulttimeout()
        socket.setdefaulttimeout(None)
        for inode, fd in socket_inodes().items():
            if inode not in scripts and _leads_out(fd):
                _cut(fd)
        socket.setdefaulttimeout(timeout_s)

    os.register_at_fork(before=before, after_in_child=in_child)


def socket_inodes() -> dict[int, int]:
    """Map the inode of every open socket of this process to its descriptor."""
    found: dict[int, int] = {}
    for name in os.listdir("/proc/self/fd"):
        try:
            target = os.readlink(f"/proc/self/fd/{name}")  # fstat() would wait for the storage of a file.
        except OSError:
            continue  # the listing's own descriptor, or one closed meanwhile
        if target.startswith("socket:["):
            found[int(target.removeprefix("socket:[")[:-1])] = int(name)
    return found


def _leads_out(fd: int) -> bool:
    """Whether it is a TCP socket or is connected to a named socket. `multiprocessing` pipes are unnamed pairs."""
    with socket.socket(fileno=os.dup(fd)) as sock:
        if sock.family in (socket.AF_INET, socket.AF_INET6):
            return True
        try:
            return sock.family == socket.AF_UNIX and bool(sock.getpeername())
        except OSError:
            return False


def _cut(fd: int) -> None:
    """Replace the descriptor with /dev/null. The number stays in use, so a later close() cannot hit another file."""
    nothing = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
    os.dup2(nothing, fd, inheritable=False)
    os.close(nothing)
