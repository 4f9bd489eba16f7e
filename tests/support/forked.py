"""Runs the same program in a fresh process and in a fork of the fork server, and collects the results of both.

    with Forks(folder) as forks:
        fresh, forked = forks.both("script.py")

The fresh process is the oracle. This module does not define any expected results.
"""

import contextlib
import ctypes
import json
import os
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from holdfast.launcher.agent.forkserver.run_script import Assignment
from holdfast.launcher.agent.forkserver.server import FORK
from holdfast.launcher.agent.forkserver.standby_pool import ForkServer, Standby
from holdfast.launcher.processes import AdoptedProcess, become_subreaper

DEADLINE_S = 240.0
PR_SET_CHILD_SUBREAPER = 36


@dataclass(frozen=True)
class Left:
    """The results of a program, without object addresses and without source lines in tracebacks.

    An exiting interpreter can no longer read source files, while a fork still can.
    """

    code: int
    out: str
    err: str
    files: Mapping[str, bytes]


class Forks:
    """A fork server, started in `folder`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.environment = {**os.environ, "OMP_NUM_THREADS": "1"}
        self.environment.pop("PYTHONSAFEPATH", None)
        become_subreaper()
        with contextlib.chdir(folder):
            self.fork_server = ForkServer(self.environment)

    def __enter__(self) -> Forks:
        return self

    def __exit__(self, *error: object) -> None:
        self.fork_server.close()
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)

    def both(self, *argv: str) -> list[Left]:
        """Run `python -u *argv` in both ways, each in a copy of `folder/given` at the same place."""
        return [self.run(*argv, forked=False), self.run(*argv, forked=True)]

    def run(self, *argv: str, forked: bool) -> Left:
        place = self.folder / "here"
        shutil.copytree(self.folder / "given", place)
        code = (self._forked if forked else self._fresh)(place, argv)
        files = {str(path.relative_to(place)): path.read_bytes() for path in place.rglob("*") if path.is_file()}
        files = {name: data for name, data in files.items() if "__pycache__" not in name}
        out, err = (re.sub(r"0x[0-9a-f]+|\n    .*", "", files.pop(name).decode()) for name in ("out", "err"))
        shutil.rmtree(place)
        return Left(code, out, err, files)

    def _fresh(self, place: Path, argv: Sequence[str]) -> int:
        with open(place / "out", "wb") as out, open(place / "err", "wb") as err:
            command = [sys.executable, "-u", *argv]
            process = subprocess.Popen(
                command, cwd=place, env=self.environment, stdout=out, stderr=err, start_new_session=True
            )
            return process.wait(DEADLINE_S)

    def _forked(self, place: Path, argv: Sequence[str]) -> int:
        ours, theirs = socket.socketpair()
        with theirs:
            socket.send_fds(self.fork_server.control, [FORK], [theirs.fileno()])
        is_module = argv[0] == "-m"
        assignment = Assignment(self.environment, list(argv[is_module:]), is_module, str(place))
        with ours.dup() as reply:  # an assignment that is already waiting skips the standby's warm-up
            Standby(ours).become(0, assignment, stdout=str(place / "out"), stderr=str(place / "err"))
            reply.settimeout(DEADLINE_S)
            return AdoptedProcess(json.loads(reply.recv(4096))["ready"]).wait(DEADLINE_S)
