"""The job under test: started on this machine or on emulated hosts, observed from outside, and checked.

    command ──▶ one agent per host ──▶ registry ──▶ the leading coordinator ──▶ status, fault requests
                                                └──▶ event record ──▶ check()

This process is a subreaper, so the job's processes are exactly its descendants. No other process is ever signalled.
"""

import contextlib
import os
import secrets
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import psutil

from holdfast.ckpt.universal.retention import committed
from holdfast.ckpt.universal.tools.verify import verify
from holdfast.proto import env
from holdfast.proto.errors import ConfigError, PeerLost
from holdfast.proto.trace import TraceRequest

from .. import job_registry as registry
from ..coordinator_client import ControlClient
from ..processes import become_subreaper, read_stat, reap_orphans
from .comparison import compare
from .faults.namespaces import SHARED_MEMORY, EmulatedHosts
from .faults.preload import FaultPage
from .invariants import broken_in_record
from .record import History, Run
from .runner import read_events, read_run, recording

POLL_S: Final = 0.05
ANSWER_S: Final = 2.0
END_S: Final = 30.0
RENDEZVOUS_PORT: Final = 29400  # used in a private network namespace, where every port is free
Status = dict[str, Any]


def with_options(command: Sequence[str], options: Sequence[str]) -> list[str]:
    """Insert `options` after the `run` in `command`. Raises ConfigError if the command is not `holdfast run`."""
    at = options_at(command)
    return [*command[:at], *options, *command[at:]]


def options_at(command: Sequence[str]) -> int:
    """The index after the `run` in `command`. Raises ConfigError if the command is not `holdfast run`."""
    for index, word in enumerate(command):
        if index and word in ("run", "holdfast.launcher.cli.run"):
            return index + 1
    raise ConfigError("the command after -- must be `holdfast run ...`")


class JobUnderTest:
    """A job that faults are injected into. Without `hosts`, this machine is its only host, with number 0."""

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        hosts: EmulatedHosts | None,
        library: Path | None,
        rack_size: int,
        storage: Path | None = None,
        *,
        folder: Path,
    ) -> None:
        """The ranks record their steps in `folder`."""
        self.name, self.hosts, self.host_count = name, hosts, len(hosts) if hosts else 1
        self.pages = [FaultPage(library, host, storage) for host in range(self.host_count)] if library else []
        self.agents: dict[int, subprocess.Popen[bytes]] = {}
        """The agents of the hosts that have not been taken down."""
        self.run = Run()
        """The record, as of the last check()."""
        self.comparison = compare(self.run, History())
        self._folder = folder
        self.violations: list[str] = []
        self.differences: set[str] = set()
        """Those of the violations that concern only the results."""
        self.records: set[str] = set()
        self._command, self._rack_size = command, rack_size
        self._token = os.environ.get(env.TOKEN) or secrets.token_hex(16)
        self._client: ControlClient | None = None
        self._verified = ""
        # inherited from a shell that exec'd this process, such as a `tee` or a sidecar
        self._inherited = psutil.Process().children()
        become_subreaper()

    def start(self, host: int, *, join: bool = False) -> None:
        """Run the command on a host. With `join`, it joins the coordinator that last responded. Raises ConfigError."""
        options, enter = ["--job-id", self.name], []
        environment = {**os.environ, env.TOKEN: self._token, **(self.pages[host].environment() if self.pages else {})}
        environment |= recording(TraceRequest(folder=str(self._folder)))
        if self.hosts is not None:
            options += ["--nnodes", str(self.host_count), "--rdzv-backend", "c10d", "--rdzv-id", self.name]
            options += ["--rdzv-endpoint", f"{self.hosts[0].address}:{RENDEZVOUS_PORT}"]
            options += ["--failure-domain", f"rack-{host // self._rack_size}"] if self._rack_size > 1 else []
            options += ["--join", self._client.address] if join and self._client is not None else []
            enter = self.hosts[host].enter()
            # Keep the user's HOME, where scripts find their caches and packages.
            environment |= {name: path for name, path in self.hosts[host].environment().items() if name != "HOME"}
        try:
            command = [*enter, *with_options(self._command, options)]
            self.agents[host] = subprocess.Popen(command, env=environment, start_new_session=bool(enter))
        except OSError as error:
            raise ConfigError(f"cannot run {self._command[0]}: {error.strerror}") from None

    def exit_code(self) -> int | None:
        """Return the first non-zero exit code of any host, 0 once all have succeeded, and None until then."""
        codes = [agent.poll() for agent in self.agents.values()]
        return next((code for code in codes if code), None if None in codes else 0 if codes else 1)

    def running(self) -> bool:
        """Whether the command is still running on every host."""
        return bool(self.agents) and all(agent.poll() is None for agent in self.agents.values())

    def processes(self, host: int | None = None) -> list[psutil.Process]:
        """Return the live processes of the job, or of one of its hosts."""
        there = self.hosts[host].pids() if self.hosts is not None and host is not None else None
        ours = [one for one in psutil.Process().children(recursive=True) if there is None or one.pid in there]
        for other in self._inherited:
            with contextlib.suppress(psutil.NoSuchProcess):
                ours = list(set(ours) - {other, *other.children(recursive=True)})
        return [one for one in ours if (stat := read_stat(one.pid)) is not None and not stat.exiting]

    def interrupt(self, number: int, frame: object) -> None:
        """Signal handler that behaves like Ctrl-C: the job gets the signal too, and the current fault is reverted."""
        for agent in self.agents.values():
            agent.send_signal(number)
        raise KeyboardInterrupt

    def close(self) -> None:
        """Terminate the job gracefully, then kill any remaining processes."""
        for agent in self.agents.values():
            agent.terminate()
        self.await_end(END_S)
        for process in self.processes():
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()

    def await_end(self, deadline_s: float) -> None:
        """Wait up to `deadline_s` for the command to exit on all hosts."""
        until = time.monotonic() + deadline_s
        for agent in self.agents.values():
            with contextlib.suppress(subprocess.TimeoutExpired):
                agent.wait(max(0.0, until - time.monotonic()))

    # ---- coordinator ----------------------------------------------------------------------------------

    def _candidates(self) -> Iterator[ControlClient]:
        """Yield the coordinator that last responded, then the one that each host follows."""
        if self._client is not None:
            yield self._client
        own = registry.path_of(self.name)
        bases = [Path(host.environment()["XDG_RUNTIME_DIR"]) for host in self.hosts or ()]
        paths = [base / own.parent.name / own.name for base in bases] or [own]
        entries = [entry for path in paths if (entry := registry.read(path)) and registry.is_alive(entry)]
        self.records |= {entry.events for entry in entries if entry.events}
        for address, token in {(entry.coordinator, entry.token) for entry in entries}:
            yield ControlClient(address, token)

    def status(self) -> Status | None:
        """Return the leader's status, or None if no leader responds."""
        for client in self._candidates():
            with contextlib.suppress(PeerLost):
                if not (status := client.status(ANSWER_S)).get("standby"):
                    self._client = client
                    return status
            client.close()
            self._client = None
        return None

    def order(self, rank: int, kind: str, number: int) -> bool:
        """Request a fault on a rank, and return whether the request was accepted."""
        try:
            return self._client is not None and self._client.inject(rank, kind, number, END_S)
        except PeerLost:
            return False

    def await_status(self, accept: Callable[[Status], object], deadline_s: float) -> Status | None:
        """Return the first status that satisfies `accept`, or None at the deadline or when the command exits."""
        until = time.monotonic() + deadline_s
        while self.running() and (left_s := until - time.monotonic()) > 0:
            if (status := self.status()) is not None and accept(status):
                return status
            time.sleep(min(POLL_S, left_s))
        return None

    def watch(self, seconds: float) -> bool:
        """Wait for `seconds` or until the job exits. Returns whether it is still running."""
        self.await_status(lambda status: False, seconds)
        return self.running()

    # ---- invariants -----------------------------------------------------------------------------------

    def note(self, violations: Sequence[str]) -> None:
        """Record violations, without duplicates."""
        self.violations = list(dict.fromkeys([*self.violations, *violations]))

    def events(self) -> list[dict[str, Any]]:
        """Return the events so far, ordered by the machine's monotonic clock."""
        return read_events(map(Path, self.records))

    def check(self, reference: History) -> None:
        """Check the event record, the losses, the processes and the newest checkpoint, and record any violations."""
        reap_orphans(agent.pid for agent in self.agents.values())
        self.run = read_run(self._folder, map(Path, self.records))
        self.comparison = compare(self.run, reference)
        events = self.run.events
        self.differences.update(self.comparison.differences)
        self.note([*broken_in_record(events), *self.comparison.differences])
        alive = {process.pid for process in self.processes()}
        started = {event["pid"]: event for event in events if event["event"] == "rank_started"}
        members = next((event["members"] for event in reversed(events) if event["event"] == "formed"), dict[str, int]())
        if self.records and self.run.trace and not members:
            self.note(["the event record is missing the generations that were formed"])
        for pid in alive & started.keys():
            if started[pid]["incarnation"] < members.get(str(started[pid]["rank"]), 0):
                self.note([f"process {pid} of rank {started[pid]['rank']} was replaced but is still running"])
        newest = next((event["path"] for event in reversed(events) if event["event"] == "checkpoint_written"), "")
        if newest != self._verified:
            self._verified = newest
            if (damage := verify(newest)) and committed(Path(newest)):  # otherwise it was pruned during verification
                self.note([f"the committed checkpoint {newest} is damaged: {damage[0].message}"])

    def check_leaks(self) -> None:
        """Record processes and shared memory files that outlived the job as violations."""
        psutil.wait_procs(self.processes(), END_S)
        self.note([f"process {process.pid} outlived the job" for process in self.processes()])
        for folder in [host.memory for host in self.hosts] if self.hosts else [SHARED_MEMORY]:
            self.note([f"{path} outlived the job" for path in folder.glob(f"holdfast-{self.name}-*")])
