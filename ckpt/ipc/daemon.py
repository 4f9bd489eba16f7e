"""How the processes beside the ranks begin, speak and end: snapshot manager, protector, saver.

    parser() ──▶ begin(): the job's token ──▶ work of its own ──▶ tell(): a line of JSON to the agent ──▶ exit code

The agent's side is launcher/agent/services/process.py: it holds their standard input, which ends when the agent
does. Exit 2: bad
arguments; 3: another process has the socket. Needs neither torch nor numpy.
"""

from __future__ import annotations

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

_STOPPING: Final = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2}
"""Signals by which people and schedulers stop a job, or tell it that its time is nearly over."""


@contextlib.contextmanager
def deaf_children() -> Iterator[None]:
    """What is started in here never hears of the signals that stop a job, from its first instruction on.

    Schedulers send them to every process, whatever its session. They are for the agent, which ends the others in order.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _STOPPING)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def parser(prog: str, *, nice: int = 0) -> argparse.ArgumentParser:
    """With the arguments that all of them take."""
    made = argparse.ArgumentParser(prog=prog, allow_abbrev=False)
    made.add_argument("--job", required=True, metavar="ID")
    made.add_argument("--token-env", required=True, metavar="VARIABLE", help="where the job token is")
    made.add_argument("--news-fd", type=int, default=-1, metavar="N", help="where the agent reads lines of JSON")
    made.add_argument("--nice", type=int, default=nice, metavar="N")
    return made


def begin(arguments: argparse.Namespace, name: str) -> str:
    """Take the job's token, log to stderr as `name`, and lead a session that ignores Ctrl-C. Returns the token."""
    token = os.environ.pop(arguments.token_env, "")
    if not token:
        fail(2, f"{arguments.token_env} is not set; the agent sets it")
    logging.basicConfig(stream=sys.stderr, level=logging.INFO, format=f"%(asctime)s {name} %(levelname)s %(message)s")
    with contextlib.suppress(PermissionError):  # we lead a session already
        os.setsid()
    os.chdir("/")
    os.nice(arguments.nice)
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # each half and each connection takes some
    for number in (signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    faulthandler.register(signal.SIGUSR1)  # where every thread is, to the log
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGUSR1})  # the agent starts us deaf
    return token


def fail(code: int, message: str) -> NoReturn:
    """One line on stderr, and the end."""
    print(f"holdfast: error: {message}", file=sys.stderr)
    raise SystemExit(code)


def own_socket(name: str, owner: str) -> socket.socket:
    """An abstract socket that listens. Its name is the lock: free exactly when no `owner` of this job runs here."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        listener.bind(f"\0{name}")
    except OSError as error:
        listener.close()
        if error.errno == errno.EADDRINUSE:
            fail(3, f"another {owner} has the socket {name}")
        fail(2, f"cannot listen on the socket {name}: {error}")
    listener.listen(128)
    return listener


def tell(arguments: argparse.Namespace, news: Mapping[str, object]) -> None:
    """One line for the agent, if there is one."""
    if arguments.news_fd >= 0:
        with contextlib.suppress(BrokenPipeError):
            os.write(arguments.news_fd, json.dumps(news).encode() + b"\n")


def leave(code: int) -> NoReturn:
    """End. Threads may be reading arenas or sockets: the interpreter is not taken down around them."""
    sys.stderr.flush()
    os._exit(code)
