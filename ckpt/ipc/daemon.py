"""The daemon's side of its life cycle, shared by the coordinator, snapshot manager, parity service and saver.

    parser() ──▶ begin(): take the job token ──▶ the daemon's work ──▶ report(): JSON lines to the agent ──▶ exit

launch.py is the parent's side. The agent holds the daemon's standard input open, so end of file means that the agent
has exited. Exit code 2 means bad arguments, and 3 means that another process owns the socket. This module imports
neither torch nor numpy.
"""

import argparse
import contextlib
import errno
import faulthandler
import json
import logging
import os
import resource
import signal
import socket
import sys
from collections.abc import Iterator, Mapping
from typing import Final, NoReturn

from holdfast.proto import linux
from holdfast.proto.log import RedactingFormatter, terminal

_STOPPING: Final = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2}
"""Signals that users and schedulers send to stop a job or to warn that its time limit is near."""


@contextlib.contextmanager
def stop_signals_blocked() -> Iterator[None]:
    """Block the job's stop signals in every process started in this context, from its first instruction.

    Schedulers send these signals to all processes, regardless of session. Only the agent should react to them, because
    it shuts the other processes down in order.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _STOPPING)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def parser(prog: str, *, nice: int = 0) -> argparse.ArgumentParser:
    """Return a parser with the arguments that all daemons accept."""
    made = argparse.ArgumentParser(prog=prog, allow_abbrev=False)
    made.add_argument("--job", required=True, metavar="ID")
    made.add_argument("--token-env", required=True, metavar="VARIABLE", help="variable that holds the job token")
    made.add_argument("--news-fd", type=int, default=-1, metavar="N", help="pipe for JSON lines to the agent")
    made.add_argument("--nice", type=int, default=nice, metavar="N")
    return made


def begin(arguments: argparse.Namespace, name: str) -> str:
    """Log to stderr as `name`, start a new session that ignores Ctrl-C, and return the job token."""
    token = os.environ.pop(arguments.token_env, "")
    if not token:
        fail(2, f"{arguments.token_env} is not set; the agent sets it")
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(RedactingFormatter(f"%(asctime)s {name} %(levelname)s %(message)s"))
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    with contextlib.suppress(PermissionError):  # already a session leader
        os.setsid()
    os.chdir("/")
    os.nice(arguments.nice)
    linux.share_one_heap()  # Each connection has a thread, and each recovery brings new connections.
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # every buffer and connection needs descriptors
    for number in (signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    faulthandler.register(signal.SIGUSR1)  # logs the stacks of all threads
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGUSR1})  # the parent starts daemons with it blocked
    return token


def fail(code: int, message: str) -> NoReturn:
    """Print a one-line error to stderr and exit with `code`."""
    terminal.error(f"error: {message}")
    raise SystemExit(code)


def own_socket(name: str, owner: str) -> socket.socket:
    """Listen on an abstract socket. Its name acts as a lock: one `owner` per job and host."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        listener.bind(f"\0{name}")
    except OSError as error:
        listener.close()
        if error.errno == errno.EADDRINUSE:
            fail(3, f"another {owner} is already using the socket {name}")
        fail(2, f"cannot listen on the socket {name}: {error}")
    listener.listen(128)
    return listener


def report(arguments: argparse.Namespace, news: Mapping[str, object]) -> None:
    """Send one JSON line to the agent, if there is an agent."""
    if arguments.news_fd >= 0:
        with contextlib.suppress(BrokenPipeError):
            os.write(arguments.news_fd, json.dumps(news).encode() + b"\n")


def leave(code: int) -> NoReturn:
    """Exit without finalizing the interpreter, because threads may still be reading arenas or sockets."""
    sys.stderr.flush()
    os._exit(code)
