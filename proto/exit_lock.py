"""Notifies the agent that a rank has begun to exit, without polling.

A pidfd or a socket reports an exit only after the kernel has freed the process's memory, which takes tenths of a second
for a large rank. A robust mutex is released before that. The rank's monitor thread holds one in the lease page, and a
thread of the agent waits for it. The release is only a hint: /proc decides whether the process has exited.

Invariant: the page stays mapped for as long as a thread holds the mutex, because the C library links it into a list.
"""

import ctypes
import errno
import mmap
from typing import Final

from .lease import LeasePage, Word

_PROCESS_SHARED: Final = 1
_ROBUST: Final = 1


def _mutex(memory: mmap.mmap) -> ctypes.Array[ctypes.c_char]:
    return (ctypes.c_char * 64).from_buffer(memory, 8 * Word.EXIT_LOCK)


def hold(memory: mmap.mmap) -> None:
    """Hold the mutex of a lease page until this thread ends. Without robust mutexes, the agent keeps polling."""
    libc = ctypes.CDLL(None)
    mutex = _mutex(memory)
    attributes = ctypes.c_uint64()
    failed = (
        libc.pthread_mutexattr_init(ctypes.byref(attributes))
        or libc.pthread_mutexattr_setpshared(ctypes.byref(attributes), _PROCESS_SHARED)
        or libc.pthread_mutexattr_setrobust(ctypes.byref(attributes), _ROBUST)
        or libc.pthread_mutex_init(mutex, ctypes.byref(attributes))
        or libc.pthread_mutex_lock(mutex)
    )
    LeasePage(memoryview(memory)).set(Word.EXIT_LOCKED, not failed)


def await_release(memory: mmap.mmap) -> None:
    """Wait until the thread that called hold() has ended. Call it only once Word.EXIT_LOCKED is set."""
    libc = ctypes.CDLL(None)
    mutex = _mutex(memory)
    if libc.pthread_mutex_lock(mutex) in (0, errno.EOWNERDEAD):
        libc.pthread_mutex_unlock(mutex)
