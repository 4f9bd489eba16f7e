"""Protects a program that starts its own ranks. That shows only when it runs, so it first runs as the single rank.

    Lightning asks for N devices  ──▶ the command starts again with --nproc-per-node N
    the program starts a launcher ──▶ the program starts again as an ordinary process, and each launcher that it starts
                                      waits while `holdfast run` runs that job, then exits with the job's exit code
    a child process calls a Trainer ──▶ likewise, and the child's command is the job

Requests come from children/sitecustomize.py. A command starts again only if it has protected nothing so far.
"""

import argparse
import contextlib
import ctypes
import json
import os
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NoReturn

from holdfast.ckpt.ipc.sockets import has_ended, readable, user_of
from holdfast.proto import env
from holdfast.proto import exit_codes as exits
from holdfast.proto.errors import ConfigError, HoldfastError
from holdfast.proto.log import job_log, terminal
from holdfast.runtime.base.children.sitecustomize import AGAIN, DECLINED, expecting, watching

from ..agent.run_context import LocalRun
from ..event_log import records_folder
from ..records.experiment import experiment_of
from .inner_command import UserCommand, unwrap

MODULE: Final = "holdfast.launcher.cli.handover"
RUN: Final = ("-P", "-m", "holdfast.launcher.cli", "run")
POLL_S: Final = 0.1
IDLE_S: Final = 10.0
REQUEST_S: Final = 30.0
STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1)
SECOND_JOB: Final = (
    "the program starts a second job, which would share the checkpoints of the first: pass --checkpoint-dir none "
    "and no --resume, or run each job with its own holdfast run"
)
LAUNCHER_IN_EACH_RANK: Final = (
    "warning: the ranks start {} themselves, and those jobs are NOT protected. If the program starts its own ranks, "
    "remove --nproc-per-node from holdfast run, and give the program that number"
)
_PR_SET_PDEATHSIG: Final = 1


class HandedOver(HoldfastError):
    """Ends the single rank of a command that is about to start again."""

    exit_code = exits.DONE


@dataclass(frozen=True, slots=True)
class LaunchRequest:
    """The request of a process that waits on `link`. `streams` are its stdout and stderr."""

    link: socket.socket
    streams: list[int]
    fields: dict[str, Any]

    @property
    def is_from_trainer(self) -> bool:
        """Whether the process has run its setup and is about to train, as opposed to starting a job."""
        return "world_size" in self.fields

    def can_run_as(self, ranks: int) -> bool:
        """Whether a job with that many ranks would do what such a process does."""
        try:
            unwrap(self.fields["command"], self.fields["environment"])
        except ConfigError:
            return False
        return bool(self.fields["world_size"] == ranks)

    def close(self, answer: bytes = b"") -> None:
        """Answer, unless the process is gone."""
        with self.link, contextlib.suppress(OSError):
            self.link.sendall(answer)
        for stream in self.streams:
            os.close(stream)


def _listen() -> tuple[socket.socket, str]:
    listener, name = socket.socket(socket.AF_UNIX), f"holdfast-handover-{secrets.token_hex(8)}"
    listener.bind(f"\0{name}")
    listener.listen()
    return listener, name


def _wake(listener: socket.socket) -> None:
    """End another thread's wait in _next_request(), by a connection without a request."""
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as caller:
        caller.setblocking(False)
        caller.connect(listener.getsockname())


def _next_request(listener: socket.socket, timeout_s: float) -> LaunchRequest | None:
    """Wait for a request from a process of this user."""
    if not readable(listener, timeout_s):
        return None
    request = LaunchRequest(listener.accept()[0], [], {})
    with contextlib.suppress(OSError, ValueError):  # the process has died
        if user_of(request.link) == os.geteuid():
            request.link.settimeout(REQUEST_S)
            request.streams.extend(socket.recv_fds(request.link, 1, 2)[1])
            with request.link.makefile("rb") as lines:
                request.fields.update(json.loads(lines.readline()))
            return request
    request.close()
    return None


class LauncherRestart:
    """Takes the request of a command's first run, and starts the command again."""

    def __init__(self, command: UserCommand) -> None:
        self._command = command
        self._ignored = [number for number in STOP_SIGNALS if signal.getsignal(number) is signal.SIG_IGN]
        self._request: LaunchRequest | None = None
        self._has_checkpoints = False
        self._ranks = 1

    @contextlib.contextmanager
    def offered(self, arguments: argparse.Namespace, run: LocalRun) -> Iterator[None]:
        """Accept a request while a job on one host runs, unless the command asks for exactly one rank."""
        declines = "--nproc-per-node" in arguments.given and str(arguments.nproc_per_node) == "1"
        if declines or not arguments.protect or arguments.nnodes not in ("1", "1:1"):
            yield
            return
        self._ranks = int(arguments.nproc_per_node) if str(arguments.nproc_per_node).isdigit() else 0
        self._has_checkpoints = run.saving.folder is not None or bool(arguments.resume)
        (listener, run.handover), ended = _listen(), threading.Event()
        thread = threading.Thread(target=self._await, args=(listener, run, ended), name="holdfast-handover")
        thread.start()
        try:
            yield
        finally:
            ended.set()
            _wake(listener)
            thread.join()
            listener.close()
        if self._request is not None and run.default_folder and run.folder is not None:
            shutil.rmtree(run.folder, ignore_errors=True)  # the next run creates its own
        elif self._request is not None and run.events is not None and experiment_of(run.events):
            shutil.rmtree(records_folder(run.events), ignore_errors=True)  # this was not a launch of its own
            run.events.unlink(missing_ok=True)

    def _await(self, listener: socket.socket, run: LocalRun, ended: threading.Event) -> None:
        while self._request is None and not ended.is_set():
            if (request := _next_request(listener, IDLE_S)) is None:
                continue
            if run.host is None or run.host.protects:
                request.close(DECLINED)
            elif not self._accepts(request):
                if "launcher" in request.fields and request.fields["environment"].get("LOCAL_RANK") == "1":
                    job_log.warning(LAUNCHER_IN_EACH_RANK.format(request.fields["launcher"]))
                request.close(DECLINED)
            else:
                self._request = request
                run.host.end(HandedOver("the program starts its own ranks"))

    def _accepts(self, request: LaunchRequest) -> bool:
        """Several ranks give way only to their children, if those train together in their place."""
        return request.can_run_as(self._ranks) if request.is_from_trainer else self._ranks == 1

    @property
    def is_requested(self) -> bool:
        """Whether start_again() will start a second run."""
        return self._request is not None

    def start_again(self) -> None:
        """Replace this process with the command's second run. It returns if there was no request."""
        if self._request is None:
            return
        command, fields = self._command, self._request.fields
        name = os.path.basename(command.program[0])
        if "ranks" in fields:
            job_log.info(
                f"{name} asks Lightning for {fields['ranks']} devices: starting it again as {fields['ranks']} ranks"
            )
            arguments = [*RUN, f"--nproc-per-node={fields['ranks']}", *command.argv]
            _become(arguments, {**command.environment, env.HANDED_OVER: "1"}, self._ignored)
        started = fields.get("launcher", "a process that trains")
        job_log.info(f"{name} starts {started}: starting it again, with holdfast run in place of that")
        expected = fields["command"] if self._request.is_from_trainer else []
        program = [*(["-m"] if command.is_module else []), *command.program]
        options = [word for word in command.options if word != "--"]
        task = json.dumps([program, options, self._has_checkpoints, expected])
        _become(["-P", "-m", MODULE, task], command.environment, self._ignored)


def _become(arguments: Sequence[str], environment: Mapping[str, str], ignored: Sequence[int]) -> NoReturn:
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN if number in ignored else signal.SIG_DFL)
    sys.stdout.flush()
    os.execve(sys.executable, [sys.executable, *arguments], environment)


def _start(arguments: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
    """Start Python so that it gets a terminal's signals only through this process, and does not outlive it."""
    prctl = ctypes.CDLL(None).prctl
    return subprocess.Popen(
        [sys.executable, *arguments],
        start_new_session=True,
        preexec_fn=lambda: prctl(_PR_SET_PDEATHSIG, signal.SIGTERM, 0, 0, 0),
        **options,
    )


def _exit_code(process: subprocess.Popen[bytes]) -> int:
    return process.returncode if process.returncode >= 0 else exits.FAILED


def _run_job(request: LaunchRequest, options: Sequence[str], signals: list[int]) -> int:
    """Run a launcher's command, and pass on the signals that are added to the list. Returns the exit code."""
    fields, (stdout, stderr) = request.fields, request.streams
    command = [*RUN, *options, *fields["command"]]
    environment = {**fields["environment"], env.HANDED_OVER: "1"}
    job = _start(command, env=environment, cwd=fields["cwd"], stdout=stdout, stderr=stderr)
    passed, abandoned = 0, False
    while job.poll() is None:
        if not abandoned and has_ended(request.link):
            abandoned = True
            job.terminate()
        for number in signals[passed:]:
            passed += 1
            job.send_signal(number)
        with contextlib.suppress(subprocess.TimeoutExpired):
            job.wait(POLL_S)
    return _exit_code(job)


def supervise(program: Sequence[str], options: Sequence[str], has_checkpoints: bool, expected: Sequence[str]) -> int:
    """Run a program, and the jobs that it launches, one at a time. Returns the exit code.

    `expected` is the command of a child process that is known to train, or empty.
    A stop signal goes to the job first, which saves its state. The program would otherwise kill its launcher.
    """
    signals: list[int] = []
    for number in STOP_SIGNALS:
        if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, lambda received, frame: signals.append(received))
    listener, name = _listen()
    parent = _start(program, env={**os.environ, **watching(os.environ), env.HANDOVER: expecting(name, expected)})
    codes: list[int] = []
    while parent.poll() is None and not signals:
        if (request := _next_request(listener, POLL_S)) is None:
            continue
        if request.is_from_trainer:
            request.close(AGAIN if request.fields["pid"] != parent.pid and request.can_run_as(1) else DECLINED)
            continue
        if codes and has_checkpoints:
            terminal.error(f"error: {SECOND_JOB}")
        codes.append(exits.USAGE if codes and has_checkpoints else _run_job(request, options, signals))
        if not signals:
            request.close(str(codes[-1]).encode())
    if signals:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(parent.pid, signal.SIGTERM)
        with contextlib.suppress(subprocess.TimeoutExpired):
            parent.wait(REQUEST_S)
        parent.kill()
        return (codes[-1] if codes else 0) or exits.AGAIN
    if not codes:
        job_log.warning("warning: the program started no launcher this time, so nothing was protected")
    return _exit_code(parent) and ((codes[-1] if codes else 0) or _exit_code(parent))


if __name__ == "__main__":
    sys.exit(supervise(*json.loads(sys.argv[1])))
