"""`protect(..., checkpoint_dir=...)`: checkpoints that the script asks for, under any launcher or none.

    under `holdfast run`   the rank names the folder to its agent, which starts the host's saver
    elsewhere              the host's first rank starts it; every rank of the host holds its standard input

    a rank ends, or gets SIGTERM ──▶ lets go ──▶ the last one waits while the saver writes the newest whole step

A launcher waits for its ranks and for nobody else, so one rank stays. If all are killed the saver writes all the same.
Not here: what is written when (ckpt/saver), how it is read (recovery/disk.py).
"""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
import tempfile
import threading
from dataclasses import dataclass, replace
from typing import Final

from holdfast.ckpt.ipc.daemon import deaf_children
from holdfast.ckpt.ipc.sockets import readable
from holdfast.ckpt.memory.deadlines import allowance_s
from holdfast.ckpt.saver.shared_page import PAGE_BYTES, SaverPage
from holdfast.ckpt.saver.step_selection import EVERY, KEEP, committed_steps
from holdfast.proto import env
from holdfast.proto import exit_codes as exits
from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs.values import parse_path

from ..rank.config import Identity

END_S: Final = 600.0


@dataclass(frozen=True, slots=True)
class CheckpointRequest:
    """The arguments of protect() that are about the disk."""

    folder: str | os.PathLike[str] | None = None
    every: int | None = None

    def applied_to(self, identity: Identity) -> Identity:
        """A rank that saves to the folder, and goes on from the newest checkpoint there. Raises ConfigError."""
        if self.every is not None and (self.every < 1 or self.folder is None):
            raise ConfigError(f"checkpoint_every={self.every} must be at least 1, and needs checkpoint_dir")
        if self.folder is None or identity.checkpoints or env.TRACE in os.environ:  # the command line wins
            return identity
        if not identity.snapshots:
            raise ConfigError("checkpoint_dir needs snapshots, which checkpoints are written from: turn them on")
        folder = parse_path(self.folder, "checkpoint_dir").absolute()
        try:
            folder.mkdir(parents=True, exist_ok=True)
            tempfile.TemporaryFile(dir=folder).close()
        except OSError as error:
            raise ConfigError(f"checkpoint_dir {folder} cannot be written: {error.strerror}") from None
        there = committed_steps(folder)
        resume = f"{max(there)}:{there[max(there)]}" if there else identity.resume
        return replace(identity, checkpoints=str(folder), resume=resume)


class SharedSaver:
    """A rank's hold on the saver of its host, where there is no agent. Any thread."""

    def __init__(self, address: str) -> None:
        """`address`: that of the one who has started it, and still holds it."""
        pid, page = address.split()
        self.address: Final = address
        self.page: Final = f"/proc/{pid}/fd/{page}"
        self._process = os.pidfd_open(int(pid))
        self._mapped = SaverPage(self.page)  # its path ends with the saver
        self._holding = [os.open(f"/proc/{pid}/fd/0", os.O_WRONLY)]
        self._released = os.open(f"/proc/{pid}/fd/0", os.O_RDONLY)
        self._lock = threading.Lock()
        os.register_at_fork(after_in_child=self._let_go)

    @staticmethod
    def start(identity: Identity, every: int | None, run: str) -> SharedSaver:
        """`run`: what the hosts of a job of several have in common; empty for one host."""
        page = os.memfd_create("holdfast-saver-page")
        os.ftruncate(page, PAGE_BYTES)
        command = [sys.executable, "-m", "holdfast.ckpt.saver", "--smp", identity.smp, "--job", identity.job]
        command += ["--token-env", env.TOKEN, "--page", f"/proc/self/fd/{page}", "--dir", identity.checkpoints]
        command += ["--every", str(every or EVERY), "--keep", str(KEEP), "--world-size", str(identity.world_size)]
        command += ["--host", f"rank{identity.rank}", "--run", run] if run else []
        with deaf_children():
            process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                pass_fds=[page],
                env={**os.environ, env.TOKEN: identity.token},
                start_new_session=True,
            )
        os.close(page)
        assert process.stdin is not None
        with process.stdin:
            return SharedSaver(f"{process.pid} {page}")

    def leave(self, host_bytes: int = 0) -> None:
        """This rank copies nothing more. The last one of the host returns when the saver has written `host_bytes`.

        If that checkpoint fails, this process will exit with 1.
        """
        with self._lock:
            self._let_go()
        if not readable(self._released):
            return
        if not readable(self._process, END_S + allowance_s(host_bytes)) or self._mapped.failed:
            _fail_at_exit()
            print("holdfast: error: the last checkpoint was not written", file=sys.stderr)

    def _let_go(self) -> None:
        while self._holding:
            os.close(self._holding.pop())


def _fail_at_exit() -> None:
    """Python's exit handlers cannot set the exit code, and os._exit() would skip the script's own. C's run last."""
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(exits.FAILED), None)
