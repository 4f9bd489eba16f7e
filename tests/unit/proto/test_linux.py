"""Shared memory and process handles behave alike whichever calls the kernel refuses."""

import errno
import mmap
import os
import signal
import subprocess
import sys

import pytest

from holdfast.ckpt.ipc.sockets import readable
from holdfast.proto import linux
from holdfast.proto.linux import ProcessHandle, lacks_seal, memory_file, seal_size

from support.seccomp import without

PROCESS_CALLS = pytest.mark.parametrize(
    ("calls", "error"),
    [((), 0), (("pidfd_open",), errno.ENOSYS), (("pidfd_open",), errno.EPERM), (("pidfd_send_signal",), errno.EPERM)],
)


@pytest.mark.parametrize("calls", [(), ("memfd_create",), ("seals",)])
@pytest.mark.parametrize("error", [errno.ENOSYS, errno.EPERM])
def test_a_memory_file_can_be_shared_and_is_sealed_where_that_is_possible(calls: tuple[str], error: int) -> None:
    def check() -> None:
        with open(memory_file("test", 8192), "r+b", buffering=0) as file, mmap.mmap(file.fileno(), 0) as memory:
            fd = file.fileno()
            assert (os.fstat(fd).st_nlink, os.get_inheritable(fd), len(memory)) == (0, False, 8192)
            memory[:2] = b"ab"
            with open(f"/proc/self/fd/{fd}", "rb") as other:
                assert other.read(3) == b"ab\0"
            assert lacks_seal(fd) == (not calls)
            assert seal_size(fd) == (not calls)
            assert not lacks_seal(fd)

    without(calls, error, check)


def test_a_memory_file_that_fits_nowhere_names_the_remedy() -> None:
    with pytest.raises(OSError, match="enlarge /dev/shm or set TMPDIR"):
        without(["memfd_create"], errno.EPERM, lambda: memory_file("test", 1 << 60))


@PROCESS_CALLS
def test_a_handle_signals_its_process_and_reports_its_exit_without_reaping_it(calls: tuple[str], error: int) -> None:
    def check() -> None:
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child, ProcessHandle(child.pid) as handle:
            assert not handle.exited(0.01)
            assert not readable(handle)
            handle.send_signal(signal.SIGTERM)
            assert readable(handle, 60)
            assert handle.exited()
            assert child.wait() == -signal.SIGTERM
            assert handle.exited()
        with pytest.raises(ProcessLookupError):
            ProcessHandle(child.pid)

    without(calls, error, check)


@PROCESS_CALLS
def test_a_signal_never_reaches_the_next_owner_of_the_pid(calls: tuple[str], error: int) -> None:
    def check() -> None:
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as first:
            handle = ProcessHandle(first.pid)
        with handle, subprocess.Popen(["cat"], stdin=subprocess.PIPE) as stranger:
            handle.pid = stranger.pid  # as if the kernel had reused the number
            handle.send_signal(signal.SIGKILL)
        assert stranger.returncode == 0

    without(calls, error, check)


@PROCESS_CALLS
def test_a_process_has_not_exited_while_a_thread_outlives_the_main_one(calls: tuple[str], error: int) -> None:
    script = (
        "import ctypes, os, threading\n"
        "def rest():\n"
        "    while b') Z' not in open('/proc/self/stat', 'rb').read(): pass\n"
        "    os.write(1, b'.'), os.read(0, 1), os._exit(0)\n"
        "threading.Thread(target=rest).start()\n"
        "ctypes.CDLL(None).pthread_exit(None)"
    )

    def check() -> None:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen([sys.executable, "-Sc", script], **pipes) as child, ProcessHandle(child.pid) as handle:
            assert child.stdout.read(1) == b"."
            assert not handle.exited()
            child.stdin.close()
            assert handle.exited(60)

    without(calls, error, check)


def test_a_process_is_dead_once_it_has_exited_and_only_within_its_pid_namespace():
    namespace = linux.this_process().partition(" ")[2]
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        assert not linux.is_dead(f"{child.pid} {namespace}")
        child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert linux.is_dead(f"{child.pid} {namespace}")
    assert linux.is_dead(f"{child.pid} {namespace}")
    assert not linux.is_dead(f"{child.pid} pid:[1]")
    assert not linux.is_dead(linux.this_process())
