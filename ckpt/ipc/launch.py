"""The parent's side of a daemon's life cycle: build its command, start it, and wait until it is ready.

The agent starts its daemons this way, and so does a rank of a protected script that has no agent. daemon.py is the
daemon's side. Every daemon runs in its own session with the job's stop signals blocked. It receives the job token in
its environment, and reports in JSON lines, of which the first means that it is ready.
"""

import json
import math
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Any, Final

from holdfast.proto import env

from .daemon import stop_signals_blocked
from .sockets import readable

SNAPSHOT_MANAGER: Final = "holdfast.ckpt.memory.manager"
SAVER: Final = "holdfast.ckpt.saver"
EXPORT_LAST: Final = b"export\n"
"""On a saver's stdin: write the final checkpoint, and then finish the model folders."""
LEAVE: Final = b"leave\n"
"""On a saver's stdin: give up the folder, and exit without a checkpoint."""
_POLL_MAX_S: Final = 60.0
"""poll() does not accept an infinite timeout."""


def module_command(module: str) -> tuple[str, ...]:
    """Return the command that runs `module` with this interpreter."""
    return (sys.executable, "-m", module)


def manager_arguments(socket: str, *, ttl_s: int, cleanup: Sequence[Path] = (), life_pid: int = 0) -> list[str]:
    """Return the arguments of a snapshot manager (memory/manager.py)."""
    arguments = ["--socket", socket, "--ttl", str(ttl_s)]
    arguments += ["--life-pid", str(life_pid)] if life_pid else []
    arguments += ["--cleanup", *map(str, cleanup)] if cleanup else []
    return arguments


def saver_arguments(
    *,
    manager_socket: str,
    page: Path | str,
    folder: Path | str,
    every: str,
    keep: int | None = None,
    keep_best: int | None = None,
    world_size: int,
    host: str = "",
    run: str = "",
    parity_socket: str = "",
    launch: str = "",
) -> list[str]:
    """Return the arguments of a checkpoint saver (saver/__main__.py)."""
    arguments = ["--manager-socket", manager_socket, "--page", str(page), "--dir", str(folder), "--every", every]
    arguments += ["--world-size", str(world_size)]
    arguments += ["--keep", str(keep)] if keep is not None else []
    arguments += ["--keep-best", str(keep_best)] if keep_best is not None else []
    arguments += ["--host", host] if host else []
    arguments += ["--run", run] if run else []
    arguments += ["--parity-socket", parity_socket] if parity_socket else []
    arguments += ["--launch", launch] if launch else []
    return arguments


class NewsPipe:
    """The pipe on which one daemon reports to its parent. start_daemon() takes over `write_fd`."""

    def __init__(self) -> None:
        read_fd, self.write_fd = os.pipe2(os.O_CLOEXEC)
        os.set_blocking(read_fd, False)
        self._file = os.fdopen(read_fd, "rb", buffering=0)
        self._partial = b""
        self.ended = False
        """Whether the daemon has closed its end, which it does by exiting."""

    def fileno(self) -> int:
        """Return the descriptor to poll."""
        return self._file.fileno()

    def read(self) -> list[dict[str, Any]]:
        """Return the reports that have arrived. Never blocks."""
        while not self.ended and (data := self._file.read(65536)) is not None:
            self._partial += data
            self.ended = not data
        *lines, self._partial = self._partial.split(b"\n")
        return [json.loads(line) for line in lines]

    def wait(self, timeout_s: float = math.inf) -> list[dict[str, Any]]:
        """Wait for at least one report. Returns none if the daemon exits or the time runs out first."""
        deadline = time.monotonic() + timeout_s
        while not self.ended and (left_s := deadline - time.monotonic()) > 0:
            readable(self.fileno(), min(left_s, _POLL_MAX_S))
            if reports := self.read():
                return reports
        return []

    def close(self) -> None:
        """Close the parent's end."""
        self._file.close()


def start_daemon(
    command: Sequence[str],
    arguments: Sequence[str],
    *,
    job: str,
    token: str,
    news: NewsPipe | None = None,
    stdin: int = subprocess.PIPE,
    stdout: IO[bytes] | int = subprocess.DEVNULL,
    stderr: IO[bytes] | int | None = None,
    pass_fds: Sequence[int] = (),
) -> subprocess.Popen[bytes]:
    """Start a daemon with the arguments that all daemons take, followed by its own `arguments`.

    By default its stdin is an unbuffered pipe, its stdout is discarded, and it shares the caller's stderr.
    """
    common = ["--job", job, "--token-env", env.TOKEN]
    if news is not None:
        common += ["--news-fd", str(news.write_fd)]
        pass_fds = [news.write_fd, *pass_fds]
    try:
        with stop_signals_blocked():
            return subprocess.Popen(
                [*command, *common, *arguments],
                bufsize=0,
                stdin=stdin,
                stdout=stdout,
                stderr=stderr,
                pass_fds=pass_fds,
                env={**os.environ, env.TOKEN: token},
                start_new_session=True,
            )
    finally:
        if news is not None:
            os.close(news.write_fd)
