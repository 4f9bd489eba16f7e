"""The snapshot manager process. It owns the snapshot memory, so that state outlives the ranks and the agent.

    python -m holdfast.ckpt.memory.manager --socket NAME --job ID --ttl SECONDS --token-env VARIABLE
                                           [--life-pid N] [--cleanup PATH ...] [--news-fd N] [--nice N]

    agent, ranks, saver (hold a lease) ─┬─▶ abstract Unix socket ─▶ Manager ─▶ the trainer's ArenaStore (store.py)
    admin, parity service (no lease) ───┘

    agent ── one line with the pid of each rank that it starts ──▶ standard input ──▶ watch_ranks()

The process does not import torch and starts in under 0.1 s. It leads its own session and ignores Ctrl-C. The parity
service holds no lease, because its lifetime depends on the manager's. If the agent is killed, standard input closes and
the manager kills the remaining ranks, whose scripts might never notice. All decisions about buffers are in store.py.

The exit code is 0 after the agent's `bye`, on SIGTERM (which an agent disables), after `ttl` seconds without a lease,
or when the --life-pid process exits (ranks without an agent pass that option). It is 2 for bad arguments, and 3 if
another manager owns the socket. Invariants:

* there is one manager per socket name, because the name is bound before anything else is touched;
* while an agent, rank, standby or saver is connected, the manager exits only on `bye` or SIGTERM;
* --cleanup paths are removed when the job is over, never while a live agent may use them, and never by a second manager
  that finds the first one running;
* ranks are tracked by handle, so a process that reuses a dead rank's pid is never mistaken for it.
"""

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
from dataclasses import asdict, replace
from typing import IO, Any, Final

from holdfast.proto import env
from holdfast.proto.errors import ProtocolViolation
from holdfast.proto.linux import ProcessHandle

from ..ipc import daemon
from ..ipc.rpc import Call, Channel, LocalAuthenticator, Operations, Server, integer
from .arena import SPARES
from .client import LIMITS
from .digest import DIGEST_BYTES, DigestWorker, from_hex
from .records import PART_BYTES, RecordStore
from .store import ArenaStore, ArenaStores

ROLES: Final = frozenset({"rank", "standby", "agent", "saver", "admin", "protector"})
LEASES: Final = ROLES - {"admin", "protector"}
_SLOTS_MAX: Final = 1 << 20
_BYTES_MAX: Final = 1 << 50
_WATCH_MS_MAX: Final = 60_000
_KILL_ROUNDS: Final = 10
"""The maximum number of passes over a session, which may fork while it is being killed."""
_EXEC_S: Final = 1.0
_EXEC_POLL_S: Final = 0.001

log = logging.getLogger("holdfast.smp")


class Manager:
    """Serves the processes of this host, and exits when no lease has been held for the ttl."""

    def __init__(self, listener: socket.socket, *, job: str, token: str, ttl_s: float) -> None:
        self._ttl_s = ttl_s
        self._doorman = LocalAuthenticator("snapshot manager", job, token, ROLES)
        self._worker = DigestWorker(on_fault=lambda: self._server.wake())
        self._stores = ArenaStores(job, self._worker)
        self._server = Server(
            listener, self._greet, self._operations(), limits=replace(LIMITS, payload_bytes=PART_BYTES)
        )
        self._orphaned = False
        self.ended = ""

    @property
    def agent_connected(self) -> bool:
        """Whether an agent holds a lease."""
        return any(caller["role"] == "agent" for caller in self._server.callers())

    def stop(self, reason: str) -> None:
        """Make run() return. Safe to call from a signal handler."""
        self.ended = self.ended or reason
        self._server.wake()

    def orphan(self) -> None:
        """Record that the launcher has exited. run() returns once no saver is reading the final state."""
        self._orphaned = True
        self._server.wake()

    def run(self) -> None:
        """Serve requests until `bye`, a signal, or the ttl passes without a lease."""
        unleased_since = time.monotonic()
        while not self.ended:
            self._server.accept(max(0.0, unleased_since + self._ttl_s - time.monotonic()))
            if self._worker.fault is not None:
                raise self._worker.fault
            if self._orphaned and all(caller["role"] != "saver" for caller in self._server.callers()):
                self.stop("its launcher has exited")
            now = time.monotonic()
            # An unidentified connection counts as a lease until its hello is due. If this process was paused, it may be
            # the agent.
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
            "list": (ROLES, lambda call: {"buffers": self._store(call).listing()}),
            "watch": (ROLES, self._watch),
            "seal": (("protector",), self._seal),
            "open": (ROLES, self._open),
            "corrupt": (ROLES, self._corrupt),
            "verified": (("rank",), self._verified),
            "verify": (ROLES, self._verify),
            "size": (ROLES, lambda call: {"nbytes": self._store(call).expected_bytes()}),
            "expect": (("rank", "protector"), self._expect),
            "admit": (("rank", "protector"), self._admit),
            "prepare": (("protector",), self._prepare),
            "adopt": (ROLES, self._adopt),
            "drop": (("rank",), self._drop),
            **RecordStore().operations(("rank",)),
            "stats": (ROLES, self._stats),
            "bye": (("agent", "admin"), self._bye),
        }

    def _store(self, call: Call) -> ArenaStore:
        return self._stores.of(call.caller["trainer"])

    def _without_parity_service(self, call: Call) -> bool:
        """Whether no parity service is connected to digest the caller's snapshots."""
        store = self._store(call)
        parity_services = [caller for caller in self._server.callers() if caller["role"] == "protector"]
        return all(self._stores.of(caller["trainer"]) is not store for caller in parity_services)

    def _arena(self, call: Call) -> None:
        nbytes = call.integer("nbytes", _BYTES_MAX, low=1)
        node = call.integer("node", _SLOTS_MAX) if call.header.get("node") is not None else None
        call.answer({}, fd=self._store(call).arena(*_place(call), nbytes, node))

    def _expect(self, call: Call) -> dict[str, Any]:
        self._store(call).expect(call.integer("slot", _SLOTS_MAX), call.integer("nbytes", _BYTES_MAX))
        return {}

    def _admit(self, call: Call) -> dict[str, Any]:
        wait_s = call.integer("wait_ms", _WATCH_MS_MAX) / 1000
        return {"line": self._store(call).admit(wait_s, report=call.header.get("report") is True)}

    def _prepare(self, call: Call) -> dict[str, Any]:
        sizes = call.header.get("sizes")
        if not isinstance(sizes, list) or not all(type(size) is int and 0 < size < _BYTES_MAX for size in sizes):
            raise ProtocolViolation("sizes must be a list of byte counts", sizes=repr(sizes)[:40])
        if not self._stores.nbytes():  # otherwise ranks have arrived, or have left their buffers here
            self._stores.allocator.prepare(sizes)
        return {}

    def _copied(self, call: Call) -> dict[str, Any]:
        if call.caller["role"] == "rank":  # The recovery is over.
            self._stores.allocator.release()
        self._store(call).copied(*_place(call), call.integer("step"), digest=self._without_parity_service(call))
        return {}

    def _watch(self, call: Call) -> dict[str, Any]:
        """Return the list of buffers once its version differs from `since`, or after `wait_ms`."""
        since, wait_ms = call.integer("since"), call.integer("wait_ms", _WATCH_MS_MAX)
        store = self._stores.watch(call.caller["trainer"], since, wait_ms / 1000)
        return {"version": store.version, "buffers": store.listing()}

    def _seal(self, call: Call) -> dict[str, Any]:
        digest = from_hex(call.header.get("digest"))
        if len(digest) != DIGEST_BYTES:
            raise ProtocolViolation(
                "the digest must be 16 bytes in hexadecimal", digest=repr(call.header.get("digest"))[:40]
            )
        fill = call.integer("memory"), call.integer("fill")
        return {"sealed": self._store(call).seal(*_place(call), *fill, digest)}

    def _open(self, call: Call) -> None:
        call.answer({}, fd=self._store(call).open(*_place(call)))

    def _corrupt(self, call: Call) -> dict[str, Any]:
        (slot, buffer), step = _place(call), call.integer("step")
        marked = self._store(call).corrupt(slot, buffer, step)
        role = call.caller["role"]
        log.warning(
            "a %s reported a corrupt snapshot: slot=%d buffer=%d step=%d marked=%s", role, slot, buffer, step, marked
        )
        return {"marked": marked}

    def _verified(self, call: Call) -> dict[str, Any]:
        self._store(call).verified(*_place(call), call.integer("fill"))
        return {}

    def _verify(self, call: Call) -> dict[str, Any]:
        self._store(call).verify(*_place(call), call.integer("fill"), call.integer("since_ns"))
        return {}

    def _adopt(self, call: Call) -> dict[str, Any]:
        adopted = self._store(call).adopt(
            *_place(call), call.channel.take_fd(), digest=self._without_parity_service(call)
        )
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
            "prepared_bytes": self._stores.allocator.prepared_bytes,
            "awaited_bytes": self._stores.allocator.awaited_bytes,
            "connections": {role: roles.count(role) for role in roles},
            "pid": os.getpid(),
        }
        return {"stats": stats}

    def _bye(self, call: Call) -> None:
        call.answer({})
        self.stop("bye")


def _place(call: Call) -> tuple[int, int]:
    """(slot, index) of a request."""
    return call.integer("slot", _SLOTS_MAX), call.integer("index", SPARES[-1])


# ---- ranks that an agent leaves behind when it is killed ----------------------------------------------------


def watch_ranks(pipe: IO[bytes], name: str, agent: bytes) -> None:
    """Read rank pids from the agent's pipe until it closes, then kill the ranks that are still running.

    Any program can be a rank, so this needs no cooperation from it. A line with 0 announces a rank whose pid will
    follow once it has started. If the agent dies before sending that pid, the rank is found by its environment: `name`
    is this manager's socket name, and `agent` is the agent's own environment. After an orderly shutdown no ranks
    remain.
    """
    ranks: dict[int, ProcessHandle] = {}
    announced = False
    for line in pipe:
        announced = not int(line)
        if announced:
            continue
        for pid in [pid for pid, rank in ranks.items() if rank.exited()]:
            ranks.pop(pid).close()
        if int(line) not in ranks:
            with contextlib.suppress(ProcessLookupError):
                ranks[int(line)] = ProcessHandle(int(line))
    _kill_sessions({pid for pid, rank in ranks.items() if not rank.exited()})
    if announced:
        _kill_sessions(_started_with(f"{env.SNAPSHOT_MANAGER}={name}".encode(), agent))


def _started_with(variable: bytes, agent: bytes) -> set[int]:
    """Return the session leaders whose environment contains `variable`.

    A process that has not finished its exec shows the agent's environment and then an empty one, so it is polled.
    """
    found, deadline = set(), time.monotonic() + _EXEC_S
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        if _session(pid) != pid:
            continue
        with contextlib.suppress(ProcessLookupError), ProcessHandle(pid) as process:
            while (environment := _environment(pid)) in (agent, b"") and time.monotonic() < deadline:
                if process.exited(_EXEC_POLL_S):  # wait for its exit with a timeout; the kernel has no exec event
                    break
            if variable in environment.split(b"\0"):
                found.add(pid)
    return found


def _environment(pid: int) -> bytes:
    """Return the environment that the process was started with, as recorded by the kernel."""
    try:
        with open(f"/proc/{pid}/environ", "rb") as file:
            return file.read()
    except OSError as error:
        return str(error).encode()  # the process has exited or belongs to another user


def _kill_sessions(leaders: set[int]) -> None:
    """Send SIGKILL to every process in the sessions of these leaders, which must be alive."""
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
    except ProcessLookupError, PermissionError:
        return 0


# ---- the process --------------------------------------------------------------------------------------------


def _remove(paths: Sequence[str]) -> None:
    """Delete files and directories. Symbolic links are deleted, not followed."""
    import shutil  # imported late, because it would add a tenth to the startup time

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


def _watch_launcher(pid: int, manager: Manager) -> None:
    with contextlib.suppress(ProcessLookupError), ProcessHandle(pid) as launcher:
        launcher.exited(None)
    manager.orphan()


def _arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = daemon.parser("holdfast.ckpt.memory.manager")
    add = parser.add_argument
    add("--socket", required=True, metavar="NAME", help="abstract socket name, without the NUL")
    add("--ttl", required=True, type=float, metavar="SECONDS", help="exit after this long without a lease")
    add("--life-pid", type=int, metavar="N", help="exit when this process exits")
    add(
        "--cleanup",
        nargs="*",
        type=os.path.abspath,
        default=[],
        metavar="PATH",
        help="paths to remove when the job ends",
    )
    return parser.parse_args(argv)


def main(argv: Sequence[str]) -> int:
    """Run a manager until its job is over."""
    arguments = _arguments(argv)
    token = daemon.begin(arguments, "smp")
    if not 0 < arguments.ttl < math.inf:
        daemon.fail(2, f"--ttl must be a number of seconds above 0, not {arguments.ttl:g}")
    listener = daemon.own_socket(arguments.socket, "snapshot manager")
    manager = Manager(listener, job=arguments.job, token=token, ttl_s=arguments.ttl)
    signal.signal(signal.SIGTERM, lambda number, frame: manager.stop("SIGTERM"))
    ranks = os.fdopen(0, "rb", closefd=False)  # the interpreter would close sys.stdin while the thread reads it
    threading.Thread(
        target=watch_ranks, args=(ranks, arguments.socket, _environment(os.getppid())), name="smp-ranks", daemon=True
    ).start()
    if arguments.life_pid is not None:
        threading.Thread(
            target=_watch_launcher, args=(arguments.life_pid, manager), name="smp-life", daemon=True
        ).start()
    daemon.report(arguments, {"pid": os.getpid()})
    try:
        manager.run()
        log.info("ended: %s", manager.ended)
    finally:
        # If the manager crashed and the agent is alive, the agent starts a new manager and still needs these files.
        if manager.ended or not manager.agent_connected:
            _remove(arguments.cleanup)
    return 0


if __name__ == "__main__":
    daemon.leave(main(sys.argv[1:]))
