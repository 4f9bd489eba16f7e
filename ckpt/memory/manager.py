"""The snapshot manager process: it owns the memory, so that state outlives the ranks and the agent.

    python -m holdfast.ckpt.memory.manager --socket NAME --job ID --ttl SECONDS --token-env VARIABLE
                                           [--life-fd N] [--cleanup PATH ...] [--news-fd N] [--nice N]

    agent ─┐ leases
    ranks ─┼─▶ abstract unix socket ─▶ Manager ─▶ ArenaStore of the trainer (store.py)
    saver ─┤
    admin ─┤                   agent ── "PID\\n" for each rank that it starts ──▶ standard input ──▶ watch_ranks()
protector ─┘ no lease: it lives by us, not we by it

Starts in less than 0.1 s (no torch), leads a session of its own, ignores Ctrl-C. Exit 0: goodbye of the agent, SIGTERM
(to which an agent makes it deaf), nobody with a lease for `ttl`, or the end of the process of --life-fd, which ranks
without an agent name; 2: bad arguments; 3: another manager has the socket. If its agent is killed, which ends its
standard input, it ends the ranks that are left, of scripts that would never notice. Decides nothing about arenas: the
store does. Invariants:

* one manager per socket name: the name is bound before anything else is touched;
* while an agent, rank, standby or saver is connected, it ends for bye and SIGTERM only;
* --cleanup paths are removed when the job is over, never while an agent lives that may use them, and never
  by a second manager that finds the first one running;
* a rank is known by its pidfd, so that a process which got the number of one that has ended is never taken for it.
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import math
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Sequence
from dataclasses import asdict
from typing import IO, Any, Final

from holdfast.proto import env
from holdfast.proto.errors import ProtocolViolation

from ..ipc import daemon as process
from ..ipc.rpc import Call, Channel, Doorman, Operations, Server, integer
from ..ipc.sockets import readable
from .arena import SPARES
from .client import LIMITS
from .digest import DIGEST_BYTES, DigestWorker, from_hex
from .store import ArenaStore, ArenaStores

ROLES: Final = frozenset({"rank", "standby", "agent", "saver", "admin", "protector"})
LEASES: Final = ROLES - {"admin", "protector"}
_SLOTS_MAX: Final = 1 << 20
_BYTES_MAX: Final = 1 << 50
_WATCH_MS_MAX: Final = 60_000
_KILL_ROUNDS: Final = 10
"""A session that forks while it is killed is looked through again, so often at most."""
_EXEC_S: Final = 1.0
_EXEC_POLL_S: Final = 0.001

log = logging.getLogger("holdfast.smp")


class Manager:
    """Answers the processes of this host, and ends when nobody is left to live for."""

    def __init__(self, listener: socket.socket, *, job: str, token: str, ttl_s: float) -> None:
        self._ttl_s = ttl_s
        self._doorman = Doorman("snapshot manager", job, token, ROLES)
        self._worker = DigestWorker(on_fault=lambda: self._server.wake())
        self._stores = ArenaStores(job, self._worker)
        self._server = Server(listener, self._greet, self._operations(), limits=LIMITS)
        self._orphaned = False
        self.ended = ""

    @property
    def agent_connected(self) -> bool:
        """Whether an agent holds a lease."""
        return any(caller["role"] == "agent" for caller in self._server.callers())

    def stop(self, reason: str) -> None:
        """End run(); safe in a signal handler."""
        self.ended = self.ended or reason
        self._server.wake()

    def orphan(self) -> None:
        """The launcher has ended: end run() once no saver reads the last state any more."""
        self._orphaned = True
        self._server.wake()

    def run(self) -> None:
        """Serve until bye, a signal, or until nobody has held a lease for the ttl."""
        unleased_since = time.monotonic()
        while not self.ended:
            self._server.accept(max(0.0, unleased_since + self._ttl_s - time.monotonic()))
            if self._worker.fault is not None:
                raise self._worker.fault
            if self._orphaned and all(caller["role"] != "saver" for caller in self._server.callers()):
                self.stop("its launcher has ended")
            now = time.monotonic()
            # A stranger counts until its hello is due: after a pause of ours it may well be the agent.
            if any(caller["role"] in LEASES or not caller["role"] for caller in self._server.callers()):
                unleased_since = math.inf
            elif unleased_since == math.inf:
                unleased_since = now
            if now - unleased_since >= self._ttl_s:
                self.ended = self.ended or f"no lease for {self._ttl_s:g} s"

    def _greet(self, channel: Channel) -> dict[str, Any]:
        hello = self._doorman(channel)
        integer(hello, "trainer", _SLOTS_MAX)
        return hello

    # ---- operations -----------------------------------------------------------------------------------

    def _operations(self) -> Operations:
        return {
            "arena": (("rank", "standby", "protector"), self._arena),
            "copied": (ROLES, self._copied),
            "list": (ROLES, lambda call: {"halves": self._store(call).listing()}),
            "watch": (ROLES, self._watch),
            "seal": (("protector",), self._seal),
            "open": (ROLES, self._open),
            "corrupt": (ROLES, self._corrupt),
            "verified": (("rank",), self._verified),
            "verify": (ROLES, self._verify),
            "size": (ROLES, lambda call: {"nbytes": self._store(call).expected_bytes()}),
            "expect": (("rank", "protector"), self._expect),
            "admit": (("rank", "protector"), self._admit),
            "adopt": (ROLES, self._adopt),
            "drop": (("rank",), self._drop),
            "stats": (ROLES, self._stats),
            "bye": (("agent", "admin"), self._bye),
        }

    def _store(self, call: Call) -> ArenaStore:
        return self._stores.of(call.caller["trainer"])

    def _alone(self, call: Call) -> bool:
        """Whether no protector will digest what is copied there."""
        store = self._store(call)
        protectors = [caller for caller in self._server.callers() if caller["role"] == "protector"]
        return all(self._stores.of(caller["trainer"]) is not store for caller in protectors)

    def _arena(self, call: Call) -> None:
        nbytes = call.integer("nbytes", _BYTES_MAX, low=1)
        call.answer({}, fd=self._store(call).arena(*_place(call), nbytes))

    def _expect(self, call: Call) -> dict[str, Any]:
        self._store(call).expect(call.integer("slot", _SLOTS_MAX), call.integer("nbytes", _BYTES_MAX))
        return {}

    def _admit(self, call: Call) -> dict[str, Any]:
        wait_s = call.integer("wait_ms", _WATCH_MS_MAX) / 1000
        return {"line": self._store(call).admit(wait_s, report=call.header.get("report") is True)}

    def _copied(self, call: Call) -> dict[str, Any]:
        self._store(call).copied(*_place(call), call.integer("step"), digest=self._alone(call))
        return {}

    def _watch(self, call: Call) -> dict[str, Any]:
        """The list, once it is not the one of version `since` any more, or after `wait_ms`."""
        since, wait_ms = call.integer("since"), call.integer("wait_ms", _WATCH_MS_MAX)
        store = self._stores.watch(call.caller["trainer"], since, wait_ms / 1000)
        return {"version": store.version, "halves": store.listing()}

    def _seal(self, call: Call) -> dict[str, Any]:
        digest = from_hex(call.header.get("digest"))
        if len(digest) != DIGEST_BYTES:
            raise ProtocolViolation("a digest is hexadecimal", digest=repr(call.header.get("digest"))[:40])
        fill = call.integer("memory"), call.integer("fill")
        return {"sealed": self._store(call).seal(*_place(call), *fill, digest)}

    def _open(self, call: Call) -> None:
        call.answer({}, fd=self._store(call).open(*_place(call)))

    def _corrupt(self, call: Call) -> dict[str, Any]:
        (slot, half), step = _place(call), call.integer("step")
        marked = self._store(call).corrupt(slot, half, step)
        role = call.caller["role"]
        log.warning("corrupt? said a %s: slot=%d half=%d step=%d marked=%s", role, slot, half, step, marked)
        return {"marked": marked}

    def _verified(self, call: Call) -> dict[str, Any]:
        self._store(call).verified(*_place(call), call.integer("fill"))
        return {}

    def _verify(self, call: Call) -> dict[str, Any]:
        self._store(call).verify(*_place(call), call.integer("fill"), call.integer("since_ns"))
        return {}

    def _adopt(self, call: Call) -> dict[str, Any]:
        adopted = self._store(call).adopt(*_place(call), call.channel.take_fd(), digest=self._alone(call))
        return {"adopted": adopted}

    def _drop(self, call: Call) -> dict[str, Any]:
        self._store(call).drop(*_place(call))
        return {}

    def _stats(self, call: Call) -> dict[str, Any]:
        roles = sorted(caller["role"] for caller in self._server.callers() if caller["role"])
        stats = {
            **asdict(self._stores.counters),
            "violations": self._server.refused,
            "nbytes": self._stores.nbytes(),
            "connections": {role: roles.count(role) for role in roles},
            "pid": os.getpid(),
        }
        return {"stats": stats}

    def _bye(self, call: Call) -> None:
        call.answer({})
        self.stop("bye")


def _place(call: Call) -> tuple[int, int]:
    """(slot, half) of a request."""
    return call.integer("slot", _SLOTS_MAX), call.integer("half", SPARES[-1])


# ---- ranks that an agent leaves behind when it is killed ----------------------------------------------------


def watch_ranks(pipe: IO[bytes], name: str, agent: bytes) -> None:
    """Read pids to the end of the pipe, which is the agent's, and then end what is left of them.

    Any program may be a rank, so nothing is asked of it. 0 announces one whose pid comes when it has started; if the
    agent ends before it can tell, the environment shows whose it is: `name` is our socket's, `agent` the agent's own
    environment. A job that ends in order has no ranks any more by then.
    """
    ranks: dict[int, int] = {}
    announced = False
    for line in pipe:
        announced = not int(line)
        if announced:
            continue
        for pid in [pid for pid, pidfd in ranks.items() if readable(pidfd)]:
            os.close(ranks.pop(pid))
        if int(line) not in ranks:
            with contextlib.suppress(ProcessLookupError):
                ranks[int(line)] = os.pidfd_open(int(line))
    _end_sessions({pid for pid, pidfd in ranks.items() if not readable(pidfd)})
    if announced:
        _end_sessions(_started_with(f"{env.SMP}={name}".encode(), agent))


def _started_with(variable: bytes, agent: bytes) -> set[int]:
    """Leaders of sessions that have this variable. One that is not its program yet shows the agent's environment,
    then none."""
    found, deadline = set(), time.monotonic() + _EXEC_S
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        if _session(pid) != pid:
            continue
        with contextlib.suppress(ProcessLookupError), contextlib.ExitStack() as stack:
            stack.callback(os.close, pidfd := os.pidfd_open(pid))
            while (began := _environment(pid)) in (agent, b"") and time.monotonic() < deadline:
                if readable(pidfd, _EXEC_POLL_S):  # its end can be awaited; the kernel has no event for an exec
                    break
            if variable in began.split(b"\0"):
                found.add(pid)
    return found


def _environment(pid: int) -> bytes:
    """What the process was started with, as the kernel keeps it."""
    try:
        with open(f"/proc/{pid}/environ", "rb") as file:
            return file.read()
    except OSError as error:
        return str(error).encode()  # it has ended, or is not ours to end


def _end_sessions(leaders: set[int]) -> None:
    """SIGKILL for every process in the sessions of these leaders, which must be alive."""
    for _ in range(_KILL_ROUNDS if leaders else 0):
        found = [pid for pid in map(int, filter(str.isdigit, os.listdir("/proc"))) if _session(pid) in leaders]
        for pid in found:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)
        if not found:
            return


def _session(pid: int) -> int:
    try:
        return os.getsid(pid)
    except (ProcessLookupError, PermissionError):
        return 0


# ---- the process --------------------------------------------------------------------------------------------


def _remove(paths: Sequence[str]) -> None:
    """Delete files and directories; a link is deleted, not followed."""
    import shutil  # here, because it costs a tenth of the start and is needed at the end

    for path in paths:
        try:
            if os.path.isdir(path) and not os.path.islink(path):
                shutil.rmtree(path)
            else:
                os.unlink(path)
        except FileNotFoundError:
            continue
        except OSError as error:
            log.warning("cannot remove %s: %s", path, error)


def _follow(pidfd: int, manager: Manager) -> None:
    while not readable(pidfd, 3600.0):
        pass
    manager.orphan()


def _arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = process.parser("holdfast.ckpt.memory.manager")
    add = parser.add_argument
    add("--socket", required=True, metavar="NAME", help="abstract socket name, without the NUL")
    add("--ttl", required=True, type=float, metavar="SECONDS", help="live so long without a lease")
    add("--life-fd", type=int, metavar="N", help="pidfd of a process that we do not outlive")
    add("--cleanup", nargs="*", type=os.path.abspath, default=[], metavar="PATH", help="removed at the end")
    return parser.parse_args(argv)


def main(argv: Sequence[str]) -> int:
    """Run a manager until its job is over."""
    arguments = _arguments(argv)
    token = process.begin(arguments, "smp")
    if not 0 < arguments.ttl < math.inf:
        process.fail(2, f"--ttl {arguments.ttl:g} is not a number of seconds above 0")
    listener = process.own_socket(arguments.socket, "snapshot manager")
    manager = Manager(listener, job=arguments.job, token=token, ttl_s=arguments.ttl)
    signal.signal(signal.SIGTERM, lambda number, frame: manager.stop("SIGTERM"))
    ranks = os.fdopen(0, "rb", closefd=False)  # not sys.stdin, which the interpreter would close beside its reader
    threading.Thread(
        target=watch_ranks, args=(ranks, arguments.socket, _environment(os.getppid())), name="smp-ranks", daemon=True
    ).start()
    if arguments.life_fd is not None:
        threading.Thread(target=_follow, args=(arguments.life_fd, manager), name="smp-life", daemon=True).start()
    process.tell(arguments, {"pid": os.getpid()})
    try:
        manager.run()
        log.info("ended: %s", manager.ended)
    finally:
        # After a fault of ours an agent that lives starts the next manager, and still uses its files.
        if manager.ended or not manager.agent_connected:
            _remove(arguments.cleanup)
    return 0


if __name__ == "__main__":
    process.leave(main(sys.argv[1:]))
