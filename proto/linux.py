"""The Linux calls that a Python build, a kernel or a sandbox may lack: memfds, file seals and pidfds.

No other module names them. They are made through ctypes, because Python omits them if it was built against an old C
library, as conda-forge's and uv's builds are. A call that is refused, with any error, counts as missing.

    missing              replacement
    memfd_create         an unlinked file in /dev/shm or in the temporary folder
    seals                none: no Holdfast process resizes shared memory
    pidfd_open           polling /proc/PID/stat through a descriptor, which stays bound to its process
    pidfd_send_signal    kill(), directly after checking that the process still owns its pid
"""

import contextlib
import ctypes
import errno
import fcntl
import math
import os
import select
import threading
import time
from collections.abc import Iterator
from typing import Final

from .closing import Closing

_MFD_CLOEXEC: Final = 1
_MFD_ALLOW_SEALING: Final = 2
_F_ADD_SEALS: Final = 1033
_F_GET_SEALS: Final = 1034
_F_SEAL_SEAL: Final = 1
_F_SEAL_SHRINK: Final = 2
_F_SEAL_GROW: Final = 4
# These two numbers are the same on every architecture that torch supports.
_PIDFD_SEND_SIGNAL: Final = 424
_PIDFD_OPEN: Final = 434
_PF_EXITING: Final = 4
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8
_POLL_FIRST_S: Final = 0.0002
_OLD_MMAP_THRESHOLD_MAX: Final = 32 << 20
"""Older releases of glibc refuse a larger one."""
_POLL_MOST_S: Final = 0.01


def _call(name: str, *arguments: int | bytes) -> int:
    """Call a function of the C library. Returns its result, or the negated error number."""
    function = getattr(ctypes.CDLL(None, use_errno=True), name, None)
    if function is None:
        return -errno.ENOSYS
    result: int = function(*(ctypes.c_long(one) if isinstance(one, int) else one for one in arguments))
    return result if result >= 0 else -ctypes.get_errno()


def share_one_heap() -> None:
    """Let all threads allocate from one heap. glibc gives each its own, which then retains its largest use."""
    _call("mallopt", _M_ARENA_MAX, 1)


def release_freed_memory(above_bytes: int) -> None:
    """Have malloc unmap larger blocks when they are freed. glibc would retain the largest use of every thread."""
    _call("mallopt", _M_MMAP_THRESHOLD, above_bytes)
    _call("mallopt", _M_TRIM_THRESHOLD, 2 * above_bytes)
    _call("mallopt", _M_ARENA_MAX, 1)


def retain_freed_memory(nbytes: int) -> None:
    """Let malloc reuse that much free memory instead of mapping it afresh, unless the environment configures it."""
    if not any(name.startswith("MALLOC_") or name == "GLIBC_TUNABLES" for name in os.environ):
        for threshold in (_OLD_MMAP_THRESHOLD_MAX, nbytes // 2):
            _call("mallopt", _M_MMAP_THRESHOLD, threshold)
        _call("mallopt", _M_TRIM_THRESHOLD, nbytes)


@contextlib.contextmanager
def if_supported() -> Iterator[None]:
    """Ignore the errors by which a kernel, a sandbox or a file system refuses a call that is not essential."""
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS, errno.EPERM):
            raise


def memory_file(name: str, nbytes: int = 0) -> int:
    """Return the descriptor of a new file of `nbytes` zeros. It has no path, so it ends with its last user.

    Raises:
        OSError: There are no memfds, and no folder can hold the file.
    """
    fd = _call("memfd_create", name.encode(), _MFD_CLOEXEC | _MFD_ALLOW_SEALING)
    if fd < 0:
        fd = _unlinked_file(name, nbytes)
    try:
        os.ftruncate(fd, nbytes)
    except BaseException:
        os.close(fd)
        raise
    return fd


def _unlinked_file(name: str, nbytes: int) -> int:
    import tempfile  # imported late, because the daemons must start in milliseconds

    failure = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    for folder in ("/dev/shm", None):  # containers often limit /dev/shm to 64 MiB
        try:
            with tempfile.TemporaryFile(prefix=name, dir=folder, buffering=0) as file:
                space = os.fstatvfs(file.fileno())
                if not space.f_blocks or space.f_bavail * space.f_frsize >= nbytes:  # no blocks means no limit
                    return os.dup(file.fileno())
        except OSError as error:
            failure = error
    raise OSError(
        failure.errno,
        f"memfd_create is refused, and neither /dev/shm nor the temporary folder can hold {nbytes} bytes "
        f"({failure.strerror}); enlarge /dev/shm or set TMPDIR",
    )


def seal_size(fd: int) -> bool:
    """Forbid any change to the size of a `memory_file`. Returns whether the platform supports that."""
    try:
        fcntl.fcntl(fd, _F_ADD_SEALS, _F_SEAL_SHRINK | _F_SEAL_GROW | _F_SEAL_SEAL)
    except OSError:
        return False
    return True


def lacks_seal(fd: int) -> bool:
    """Whether `fd` could shrink under a mapping, although this platform can seal memory."""
    with contextlib.suppress(OSError):
        if fcntl.fcntl(fd, _F_GET_SEALS) & _F_SEAL_SHRINK:
            return False
    with open(memory_file("holdfast-probe"), "rb", buffering=0) as probe:
        return seal_size(probe.fileno())


def this_process() -> str:
    """Identify the calling process for is_dead()."""
    return f"{os.getpid()} {os.readlink('/proc/self/ns/pid') if os.path.exists('/proc/self/ns/pid') else ''}"


def is_dead(process: str) -> bool:
    """Whether that process has certainly stopped running, even if the kernel is still freeing its memory."""
    pid, _, namespace = process.partition(" ")
    if namespace != this_process().partition(" ")[2]:
        return False
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()
    except ProcessLookupError, FileNotFoundError:
        return True
    return not fields or fields[0] in b"ZX" or bool(int(fields[6]) & _PF_EXITING)


class ProcessHandle(Closing):
    """Refers to one process, and never to a later one with the same pid. It does not reap the process.

    Raises:
        ProcessLookupError: The process has already been reaped.
    """

    def __init__(self, pid: int) -> None:
        self.pid: Final = pid
        self._exit_fd = _call("syscall", _PIDFD_OPEN, pid, 0)
        self._stat_fd = -1
        self._poller: threading.Thread | None = None
        self._closed = threading.Event()
        if self._exit_fd < 0:
            try:
                self._stat_fd = os.open(f"/proc/{pid}/stat", os.O_RDONLY | os.O_CLOEXEC)
            except FileNotFoundError:
                raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH)) from None

    def exited(self, timeout_s: float | None = 0.0) -> bool:
        """Whether all threads of the process have exited, or do so within `timeout_s`. None waits without limit."""
        if self._stat_fd < 0:
            poller = select.poll()
            poller.register(self._exit_fd, select.POLLIN)
            return bool(poller.poll(None if timeout_s is None else max(0.0, 1000 * timeout_s)))
        deadline_s, pause_s = time.monotonic() + (math.inf if timeout_s is None else timeout_s), _POLL_FIRST_S
        while self._has_threads():
            left_s = deadline_s - time.monotonic()
            if left_s <= 0 or self._closed.wait(min(pause_s, left_s)):
                return False
            pause_s = min(2 * pause_s, _POLL_MOST_S)
        return True

    def _has_threads(self) -> bool:
        try:
            fields = os.pread(self._stat_fd, 1024, 0).rpartition(b")")[2].split()
        except ProcessLookupError, FileNotFoundError:
            return False
        # A main thread that exited before the other threads is also a zombie.
        return bool(fields) and (fields[0] not in b"ZX" or int(fields[17]) > 1)

    def fileno(self) -> int:
        """Return a descriptor that becomes readable when the process exits. Without pidfds, this starts a thread."""
        if self._exit_fd < 0:
            self._exit_fd = os.eventfd(0)
            self._poller = threading.Thread(target=self._report_exit, name="holdfast-exit", daemon=True)
            self._poller.start()
        return self._exit_fd

    def _report_exit(self) -> None:
        if self.exited(None):
            os.eventfd_write(self._exit_fd, 1)

    def send_signal(self, number: int) -> None:
        """Send a signal to the process. It has no effect if the process has exited."""
        if self._stat_fd < 0 and _call("syscall", _PIDFD_SEND_SIGNAL, self._exit_fd, int(number), 0, 0) == 0:
            return
        if not self.exited():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def close(self) -> None:
        """Release the descriptors. The handle must not be used afterwards."""
        if self._closed.is_set():
            return
        self._closed.set()
        if self._poller is not None:
            self._poller.join()
        for fd in (self._exit_fd, self._stat_fd):
            if fd >= 0:
                os.close(fd)


def dirty_bytes() -> int:
    """The bytes of all files that the kernel has yet to write to storage, or 0 if it does not say."""
    with contextlib.suppress(OSError), open("/proc/meminfo") as table:
        return sum(int(line.split()[1]) for line in table if line.startswith(("Dirty:", "Writeback:"))) << 10
    return 0
