"""The agent's side of the fork server (`ForkServer`): a pool of standbys that is refilled on request.

    ForkServer() ──▶ imports (2 s) ──▶ refill() ──▶ "ready" ──┬─▶ assign(): replace one rank
                                                          └─▶ claim(): start all ranks at once

The first fork server may be started before the agent has imported torch (`begin_early`), or only when the job is under
way (`is_postponed`). The death of the server or of a standby costs only time, because the caller then starts a fresh
process.
"""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Final

from holdfast.ckpt.ipc.daemon import stop_signals_blocked
from holdfast.proto import env
from holdfast.proto.linux import memory_file
from holdfast.proto.log import job_log
from holdfast.proto.recovery.interval import AUTO

from ...option_table import OPTIONS
from ...processes import AdoptedProcess, RankHandler, append_logs, can_start_python, is_stopped, kill_group
from ..event_loop import Loop
from .fresh import choose_hash_seed, with_hash_seed
from .import_env import Settings
from .recorded_imports import Imported
from .run_script import Assignment
from .server import FORK, LEARN, STARTS_OVER

FORK_SERVER_STARTS: Final = 3  # this many consecutive starts without a standby are logged
FORK_SERVER_RETRY_MAX_S: Final = 60.0
STOPPED_S: Final = 2.0  # a process that is stopped at two checks this far apart is killed
ASSIGN_TIMEOUT_S: Final = 2.0
POSTPONED_S: Final = 40.0  # leaves the fork server the rest of the first minute for its imports
SET_LATER: Final = {"TORCHELASTIC_SIGNALS_TO_HANDLE", env.SEED, env.HANDED_OVER}
"""These change in the agent's process after it has parsed the arguments."""
_TORCHRUN_FLAGS: Final = "-h --help -m --module --no-python --run-path --virtual-local-rank --standalone"
FLAGS: Final = frozenset([*_TORCHRUN_FLAGS.split(), *(option.flag for option in OPTIONS if not option.value)])
"""The options without a value. A test compares them with the parser's."""
ROOM: Final = "." * 200
FORK_SERVER_ENVIRONMENT: Final = {
    "SPT_NOENV": "1",  # otherwise setproctitle overwrites the environment, which /proc shows
    "GRPC_ENABLE_FORK_SUPPORT": "0",
    # Checking for a CUDA device must not initialise the driver, which does not survive a fork.
    "PYTORCH_NVML_BASED_CUDA_CHECK": "1",
}


@contextlib.contextmanager
def _file_of(recorded: Imported) -> Iterator[int]:
    """The descriptor of a file in memory from which the fork server reads `recorded`."""
    with open(memory_file("holdfast-modules"), "wb", buffering=0) as file:
        file.write(recorded.encode())
        yield file.fileno()


class ForkServer:
    """The fork server's process, and the socket on which forks are requested."""

    def __init__(
        self,
        environment: Mapping[str, str],
        preload: Sequence[str] = (),
        settings: Settings | None = None,
        recorded: Imported | None = None,
        argv: Sequence[str] = (),
    ) -> None:
        """`preload` lists the modules that the user asked for, and `recorded` those that the ranks have imported.

        `argv` is the script's command line, for the modules in `preload`.
        """
        self.environment = with_hash_seed(environment)
        self.preload = tuple(preload)
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        command = [
            sys.executable,
            "-u",
            "-m",
            "holdfast.launcher.agent.forkserver.server",
            str(theirs.fileno()),
            "--room",
            ROOM,
        ]
        if preload:
            command += ["--preload", ",".join(preload), "--argv", json.dumps(argv)]
        if settings:
            command += ["--settings", json.dumps(settings)]
        descriptors = [theirs.fileno()]
        with theirs, stop_signals_blocked(), contextlib.ExitStack() as stack:
            if recorded is not None:
                descriptors.append(stack.enter_context(_file_of(recorded)))
                command += ["--recorded", str(descriptors[1])]
            self.process = self.start(command, descriptors, self.environment | FORK_SERVER_ENVIRONMENT)
        ours.setblocking(False)
        self.control = ours

    @staticmethod
    def start(command: list[str], descriptors: list[int], environment: dict[str, str]) -> subprocess.Popen[bytes]:
        """Start the process. It inherits the descriptors, of which the first is its socket."""
        # In its own session it does not get Ctrl-C, which is for the agent to handle in an orderly shutdown.
        return subprocess.Popen(command, pass_fds=descriptors, env=environment, start_new_session=True)

    def learn(self, recorded: Imported) -> None:
        """Have it import these modules before its next fork. Raises OSError."""
        with _file_of(recorded) as descriptor:
            socket.send_fds(self.control, [LEARN], [descriptor])

    def fits(self, environment: Mapping[str, str], preload: Sequence[str]) -> bool:
        """Whether this server was started with the given environment and modules."""
        differs = {name for name, _ in self.environment.items() ^ with_hash_seed(environment).items()}
        return differs <= SET_LATER and self.preload == tuple(preload)

    def close(self) -> None:
        """Kill the process. Idempotent."""
        self.control.close()
        # In the middle of its imports it would not notice the closed socket.
        self.process.kill()
        self.process.wait()


def begin_early(argv: Sequence[str], environment: Mapping[str, str]) -> ForkServer | None:
    """Start a fork server for `holdfast run` before torch is available to parse `argv`. None if it would be unused.

    The server imports torch at the same time as the agent. It is used only if the environment expected here was right.
    The ranks' hash seed is chosen here in any case, because the server needs it first.
    """
    guessed = early_environment(argv, environment)
    options, program = early_arguments(argv)
    choose_hash_seed(options.get("--checkpoint-dir", options.get("--experiment", "")))
    if guessed is None or program in ([], ["-m"]) or is_postponed(options, len(os.sched_getaffinity(0))):
        return None
    return ForkServer(guessed)


def is_postponed(options: Mapping[str, str], cpus: int) -> bool:
    """Whether the fork server starts only after POSTPONED_S, or at an earlier failure. `options` are early_arguments().

    Without a spare core, its imports delay the ranks, and a job with automatic snapshots does not expect so early a
    failure. Idle priority would not do, because its forks become ranks and may not raise their priority again.
    """
    count = options.get("--nproc-per-node", "1")
    has_spare_core = not count.isdecimal() or int(count) < cpus
    is_requested = bool({"--standbys", "--warm-standbys", "--preload"} & options.keys())
    every = options.get("--snapshot-every", AUTO if "--experiment" in options else "")
    return every == AUTO and not has_spare_core and not is_requested


def program_at(argv: Sequence[str], is_flag: Callable[[str], bool]) -> int:
    """The index of the script or module in `argv`, or len(argv) if there is none. Later arguments are the script's.

    `is_flag` returns whether an option takes no value.
    """
    index = 0
    while index < len(argv) and argv[index].startswith("-"):
        name, equals, _ = argv[index].partition("=")
        if name == "--":
            return index + 1
        attached = equals or is_flag(name) or (name[1:2] != "-" and len(name) > 2)  # --a=1, -m, -r3
        index += 1 if attached else 2
    return min(index, len(argv))


def early_arguments(argv: Sequence[str]) -> tuple[dict[str, str], list[str]]:
    """Split `argv` into Holdfast's and torchrun's options, and the program: [script], ["-m", module] or []."""
    at = program_at(argv, lambda name: name.replace("_", "-") in FLAGS)
    options: dict[str, str] = {}
    for word, following in pairwise([*argv[:at], ""]):
        name, equals, value = word.partition("=")
        if name.startswith("-"):
            options[name.replace("_", "-")] = value if equals else following
    return options, [*(["-m"] if {"-m", "--module"} & options.keys() else []), *argv[at : at + 1]]


def early_environment(argv: Sequence[str], environment: Mapping[str, str]) -> dict[str, str] | None:
    """The environment that the ranks will have, as far as it matters at process start, or None if it is unknown."""
    options, _ = early_arguments(argv)
    other = {"--preload", "--no-python", "--numa-binding", "-h", "--help"} & options.keys()
    if other or options.get("--standbys") == "0":
        return None
    count = options.get("--nproc-per-node", "1")
    several = count.isdecimal() and int(count) > 1
    # torchrun's rule: with several ranks on a host, each gets one thread unless the user sets the variable.
    return {**({"OMP_NUM_THREADS": "1"} if several else {}), **environment}


@dataclass(slots=True)
class Standby:
    """A forked process that waits for an assignment. `pid` is 0 until it has reported that it is ready."""

    socket: socket.socket
    pid: int = 0
    lessons: int = 0
    """How many lists of the ranks' modules the fork server had imported when it was forked."""
    is_redirected: bool = False
    """Whether its output goes elsewhere than the agent's."""

    def become(self, local_rank: int, assignment: Assignment, *, stdout: str, stderr: str) -> RankHandler | None:
        """Make it a rank that appends its output to these files ("" inherits). Returns None if it is gone."""
        with self.socket:
            try:
                self.send(assignment, stdout=stdout, stderr=stderr)
            except ConnectionError, TimeoutError:
                self.discard()
                return None
        return RankHandler(local_rank, AdoptedProcess(self.pid))

    def send(self, assignment: Assignment, *, stdout: str, stderr: str) -> None:
        """Send an assignment with the descriptors of its logs. Raises OSError."""
        with append_logs(stdout, stderr) as (out, err):
            message = assignment.encode()
            self.socket.settimeout(ASSIGN_TIMEOUT_S)
            # It closes the descriptors that it receives, which would wait for the storage of the agent's output.
            self.is_redirected |= bool(stdout or stderr)
            streams = [1 if out is None else out, 2 if err is None else err]
            sent = socket.send_fds(self.socket, [message], streams if self.is_redirected else [])
            if sent < len(message):  # otherwise the standby may already have closed its end
                self.socket.sendall(message[sent:])

    def discard(self) -> None:
        """Kill the standby."""
        if self.pid:
            kill_group(self.pid)  # safe: it is a child that has not been reaped
        self.socket.close()


@dataclass(frozen=True, slots=True)
class Claim:
    """A request for `count` standbys at once. `given` receives all of them or none."""

    count: int
    given: Future[list[Standby]]


@dataclass(eq=False)
class StandbyPool:
    """The standbys of one host. Except for `claim` and `close`, its methods are called by the loop thread.

    Args:
        loop: The agent's event loop.
        target: Number of standbys to keep ready.
        preload: Modules that the fork server imports in addition to its defaults.
        environment: Environment of the fork server.
        on_ready: Called with the pid of each standby before it can become a rank.
        on_change: Called when a standby has become ready or is lost.
        settings: The script's changes to its environment.
        argv: The script's name and arguments.
        early: A fork server that is already running. It is used if it matches the other arguments.
        on_start_over: Called when the fork server begins its imports again, without a package that forks cannot share.
    """

    loop: Loop
    target: int
    preload: Sequence[str]
    environment: Mapping[str, str] = field(repr=False)  # it may hold secrets
    on_ready: Callable[[int], None]
    on_change: Callable[[], None]
    settings: Settings = field(default_factory=dict)
    argv: Sequence[str] = ()
    early: ForkServer | None = None
    on_start_over: Callable[[], None] = lambda: None

    def __post_init__(self) -> None:
        if self.early is not None and (self.settings or not self.early.fits(self.environment, self.preload)):
            self.early.close()
            self.early = None
        self._fork_server: ForkServer | None = None
        self._control: socket.socket | None = None
        self._starts = 0
        self._is_postponed = False
        self._stopped: set[int] = set()  # at the last check
        self.loop.repeat(STOPPED_S, self._kill_stopped)
        self._warm = False
        self._pending: list[Standby] = []
        self._ready: deque[Standby] = deque()
        self._claim: Claim | None = None
        self._recorded: Imported | None = None
        self._lessons = self._delivered = 0  # lists sent to the fork server, and those that its newest standby has

    def configure(self, settings: Settings) -> None:
        """Replace the fork server and its standbys, unless it has imported torch with these settings."""
        if settings == self.settings:
            return
        self.settings = settings
        self._lessons += 1
        control = self._control
        for watched in (control, *(standby.socket for standby in (*self._ready, *self._pending))):
            if watched is not None:
                self.loop.unwatch(watched.fileno())
        self.close()
        self._warm = False
        if control is not None:  # Otherwise its next start is already scheduled.
            self.start()

    def learn(self, recorded: Imported) -> None:
        """Have the fork server import the ranks' modules. Existing standbys stay in use until new ones are ready."""
        self._recorded, self._lessons = recorded, self._lessons + 1
        if self._control is not None and self._fork_server is not None:
            with contextlib.suppress(OSError):  # the next server starts with the list
                self._fork_server.learn(recorded)
            self.refill()

    @property
    def learning(self) -> bool:
        """Whether the fork server is importing modules that a rank would otherwise import itself, starting later."""
        return self._control is not None and self._delivered < self._lessons

    @property
    def starting(self) -> bool:
        """Whether the first fork server is still importing torch. A fresh process would finish later."""
        return self._control is not None and not self._warm and self._starts == 1

    @property
    def warm(self) -> bool:
        """Whether the fork server has delivered a standby, so that another fork takes milliseconds."""
        return self._warm and self._control is not None

    @property
    def pids(self) -> list[int]:
        """Process ids of the fork server and the standbys."""
        fork_server = [self._fork_server.process.pid] if self._fork_server is not None else []
        return fork_server + [standby.pid for standby in (*self._ready, *self._pending) if standby.pid]

    def start(self) -> None:
        """Start the fork server and request the first standbys, which arrive when it has finished importing."""
        self._fork_server = self.early or ForkServer(
            self.environment, self.preload, self.settings, self._recorded, self.argv
        )
        self.early = None
        self._starts += 1
        self._control = self._fork_server.control
        self.loop.watch(self._control.fileno(), self._on_fork_server)
        self.refill(at_least=len(self._ready) + 1)  # even if the pool is full: only a fork shows that it is warm

    def postpone(self) -> None:
        """Call instead of start(), to start after POSTPONED_S or when a standby is needed."""
        self._is_postponed = True
        self.loop.later(POSTPONED_S, self.end_postponement)

    def end_postponement(self) -> None:
        """Start the fork server now, if it is still postponed."""
        if self._is_postponed:
            self._is_postponed = False
            self._restart()

    def missing(self, at_least: int) -> int:
        """How many standbys refill() would request."""
        there = [standby for standby in (*self._ready, *self._pending) if standby.lessons == self._lessons]
        return max(0, max(self.target, at_least) - len(there))

    def refill(self, at_least: int = 0) -> None:
        """Request enough standbys to reach the target, or `at_least` if that is higher."""
        for _ in range(self.missing(at_least)):
            if self._control is None:
                return
            ours, theirs = socket.socketpair()
            with theirs:
                try:
                    socket.send_fds(self._control, [FORK], [theirs.fileno()])
                except OSError:
                    ours.close()  # _fork_server_ended() handles the server's exit
                    return
            standby = Standby(ours, lessons=self._lessons)
            self._pending.append(standby)
            self.loop.watch(ours.fileno(), partial(self._on_standby, standby))

    def assign(self, local_rank: int, assignment: Assignment, *, stdout: str, stderr: str) -> RankHandler | None:
        """Make a standby a rank. Returns None if no live standby is ready."""
        while standbys := self.take(1):
            handler = standbys[0].become(local_rank, assignment, stdout=stdout, stderr=stderr)
            if handler is not None:
                return handler
        return None

    def take(self, count: int) -> list[Standby]:
        """Take `count` standbys out of the pool, or none if fewer are ready."""
        taken = [self._ready.popleft() for _ in range(count)] if len(self._ready) >= count else []
        for standby in taken:
            self.loop.unwatch(standby.socket.fileno())
        return taken

    def claim(self, count: int, timeout_s: float) -> list[Standby]:
        """Take `count` standbys out of the pool, or none if they are not all ready within `timeout_s`.

        It must not be called by the loop thread. The wait includes the imports of a fork server that has just started.
        """
        claim = Claim(count, Future())
        self.loop.post(lambda: self._enter(claim))
        try:
            return claim.given.result(timeout_s)
        except TimeoutError:
            return [] if claim.given.cancel() else claim.given.result()

    def _enter(self, claim: Claim) -> None:
        self._claim = claim
        self.end_postponement()
        self.refill(at_least=claim.count)
        self._serve_claim()

    def _serve_claim(self) -> None:
        claim = self._claim
        if claim is None or (self._control is not None and len(self._ready) < claim.count):
            return
        self._claim = None
        if claim.given.set_running_or_notify_cancel():
            claim.given.set_result(self.take(claim.count))

    def close(self) -> None:
        """Kill the fork server and the standbys (any thread, once the loop has stopped)."""
        for standby in (*self._ready, *self._pending):
            standby.discard()
        self._ready.clear()
        self._pending.clear()
        self._control = None
        if self._fork_server is not None:
            self._fork_server.close()

    # ---- callbacks ----------------------------------------------------------------------------------

    def _on_standby(self, standby: Standby) -> None:
        try:
            data = standby.socket.recv(4096)
        except OSError:
            data = b""
        if data:
            standby.pid = int(json.loads(data)["ready"])
            self.on_ready(standby.pid)
            self._warm, self._starts = True, 1
            self._pending.remove(standby)
            self._ready.append(standby)
            self._delivered = max(self._delivered, standby.lessons)
            for older in [other for other in self._ready if other.lessons < self._delivered]:
                self._ready.remove(older)
                self.loop.unwatch(older.socket.fileno())
                older.discard()
        else:
            self.loop.unwatch(standby.socket.fileno())
            standby.socket.close()
            with contextlib.suppress(ValueError):
                self._pending.remove(standby)
            with contextlib.suppress(ValueError):
                self._ready.remove(standby)
            if self._claim is not None:
                self.refill(at_least=self._claim.count)
        self._serve_claim()
        self.on_change()

    def _kill_stopped(self) -> None:
        """Kill a stopped fork server or standby, so that it is replaced before a recovery waits for it."""
        stopped = set(filter(is_stopped, self.pids if self._control is not None else ()))
        for pid in stopped & self._stopped:
            job_log.warning(f"the fork server or one of its standbys is stopped (process {pid}); killing it")
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self._stopped = stopped

    def _on_fork_server(self) -> None:
        assert self._control is not None
        message = b""
        with contextlib.suppress(OSError):
            message = self._control.recv(len(STARTS_OVER))
        if not message:
            self._fork_server_ended()
            return
        self.on_start_over()
        self.on_change()

    def _fork_server_ended(self) -> None:
        assert self._control is not None
        assert self._fork_server is not None
        self.loop.unwatch(self._control.fileno())
        self._control, self._warm = None, False
        self._fork_server.close()
        for standby in self._pending:
            self.loop.unwatch(standby.socket.fileno())
            standby.socket.close()
        self._pending.clear()
        if self._starts == FORK_SERVER_STARTS:
            job_log.warning("the fork server keeps failing: replacements start as fresh processes until it recovers")
        self.loop.later(min(FORK_SERVER_RETRY_MAX_S, 2.0 ** (self._starts - 1)), self._restart)
        self._serve_claim()
        self.on_change()

    def _restart(self) -> None:
        if can_start_python():
            self.start()
        else:
            self.loop.later(1.0, self._restart)
