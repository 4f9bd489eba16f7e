"""Emulated hosts for tests: network namespaces on a private switch that can be killed, partitioned and slowed.

    hosts[1].popen(command)        run in that namespace, with output in files under hosts[1].folder
    hosts[1].kill()                kill all its processes; the kernel closes their connections
    hosts[1].power_off()           cut the link first, so that peers see only silence; power_on() starts it empty
    hosts[1].cut() / .join(); hosts.partition({0, 1}, {2, 3}); hosts.heal()
    hosts[1].shape(delay_ms=20, loss_pct=1, rate_mbit=100) / .unshape()
    start_job(hosts, script, arguments).wait(60.0)             `holdfast run` on every host

This module adds warm processes, jobs and link shaping to launcher/trial/faults/namespaces.py. shape() uses tc's
netem if the kernel has it. Otherwise relay.py delays frames between the host's port and the switch.
"""

import contextlib
import functools
import json
import os
import secrets
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Literal

from holdfast.launcher.trial.faults.namespaces import (
    COMMAND_S,
    END_S,
    NAMESPACES,
    EmulatedHost,
    EmulatedHosts,
    HostsError,
    _ip,
    _new_name,
    _reason,
    _remove,
    _run,
)

from support import jobs, relay, warm
from support.jobs import any_batch
from support.relay import Shape
from support.waiting import wait_for

TAIL: Final = 3000
# The contents of a host's /etc/hosts: nothing, its own name as 127.0.1.1 (as on Debian), its own name with its own
# address, or all hosts. Without mount namespaces, every host has this machine's name and file instead.
Names = Literal["none", "loopback", "own", "all"]


# ---- small things ------------------------------------------------------------------------------------------


def _reap(process: subprocess.Popen[bytes]) -> None:
    """Reap a killed process. If this runs in a signal handler, the interrupted wait() reaps it instead."""
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(1.0)


# ---- one host ----------------------------------------------------------------------------------------------


class Process(warm.Popen):
    """A process on a host, with its output in files."""

    out: Path
    err: Path

    def tail(self) -> str:
        """Return the end of the process's output."""
        texts = [f"--- {path.name}\n{_read(path)[-TAIL:]}" for path in (self.out, self.err) if path.exists()]
        return "\n".join(texts)


def _read(path: Path) -> str:
    return path.read_text(errors="replace") if path.exists() else ""


class Host(EmulatedHost):
    """One namespace, and the processes that tests start there."""

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self.folder = self._hosts.folder / f"host{self.index}"
        self.folder.mkdir(parents=True, exist_ok=True)
        self._processes: list[Process] = []

    def popen(
        self,
        command: Sequence[str],
        *,
        env: dict[str, str] | None = None,
        cwd: Path | None = None,
        name: str = "",
        stdout: Path | None = None,
        stderr: Path | None = None,
    ) -> Process:
        """Start `command` here. Its output goes to `name`.out and .err in the host's folder, appended."""
        assert self.is_on, f"host {self.index} is off"
        name = name or f"process{len(self._processes)}"
        out, err = stdout or self.folder / f"{name}.out", stderr or self.folder / f"{name}.err"
        with out.open("ab") as to, err.open("ab") as errors:
            process = Process(
                [*self.enter(), *command],
                env={**os.environ, "PYTHONSAFEPATH": "1", "OMP_NUM_THREADS": "1", **self.environment(), **(env or {})},
                cwd=cwd or self.folder,
                stdin=subprocess.DEVNULL,
                stdout=to,
                stderr=errors,
                start_new_session=True,
            )
        process.out, process.err = out, err
        self._processes.append(process)
        return process

    def run(self, command: Sequence[str], *, deadline_s: float = COMMAND_S, env: dict[str, str] | None = None) -> str:
        """Run `command` to completion and return its output. Raises AssertionError if it fails or times out."""
        process = self.popen(command, env=env, name=f"run{len(self._processes)}")
        try:
            code = process.wait(deadline_s)
        except subprocess.TimeoutExpired:
            process.kill()
            raise AssertionError(f"did not finish within {deadline_s} s: {list(command)}\n{process.tail()}") from None
        assert code == 0, f"exit code {code}: {list(command)}\n{process.tail()}"
        return _read(process.out)

    def python(self, code: str, *arguments: str) -> list[str]:
        """The command for a few lines of Python."""
        return [sys.executable, "-c", code, *arguments]

    def free_port(self) -> int:
        """Return a free port on this host's address. Only processes on this host could take it later."""
        code = "import socket, sys; s = socket.socket(); s.bind((sys.argv[1], 0)); print(s.getsockname()[1])"
        return int(self.run(self.python(code, self.address)))

    def wait_for[Found](self, found: Callable[[], Found] | str, deadline_s: float) -> Found | str:
        """Wait until the predicate is true, or the text is in any output of this host's processes."""
        if not isinstance(found, str):
            return wait_for(found, deadline_s)
        text = found
        try:
            return wait_for(lambda: text if any(text in _read(p) for p in self.logs()) else "", deadline_s)
        except AssertionError:
            tails = "\n".join(process.tail() for process in self._processes)
            raise AssertionError(
                f"host {self.index} did not print {text!r} within {deadline_s:.1f} s\n{tails}"
            ) from None

    def logs(self) -> list[Path]:
        """Return the output files of this host's processes."""
        return [path for process in self._processes for path in (process.out, process.err)]

    def kill(self) -> None:
        super().kill()
        for process in self._processes:
            _reap(process)

    def cut(self) -> None:
        """Silently drop all packets between this host and the others."""
        self._hosts.cut_off.add(self.index)
        self._hosts.wire()

    def join(self) -> None:
        """Undo cut(). A network partition remains in effect."""
        self._hosts.cut_off.discard(self.index)
        self._hosts.wire()

    def shape(self, *, delay_ms: float = 0.0, loss_pct: float = 0.0, rate_mbit: float = 0.0) -> None:
        """Apply delay, loss and a rate limit to both directions of this host's link. Connections stay open.

        A packet here is up to 64 KB of one connection, as the kernel passes it on. Packets that the rate limit would
        delay by more than a second are dropped.
        """
        self._hosts.shape(self.index, Shape(delay_ms, loss_pct, rate_mbit))

    def unshape(self) -> None:
        """Undo shape(). Packets in flight may be lost."""
        self._hosts.shape(self.index, None)


# ---- all hosts ---------------------------------------------------------------------------------------------


class Hosts(EmulatedHosts):
    """A context manager for several hosts on one switch, with links that can be shaped."""

    host_class = Host
    available = staticmethod(functools.cache(EmulatedHosts.available))  # each probe starts several processes

    def __init__(
        self, count: int, *, netem: bool | None = None, folder: Path | None = None, names: Names = "own", **options: Any
    ) -> None:
        super().__init__(count, **options)
        self.folder = folder or self._root / "logs"
        self.cut_off: set[int] = set()
        self._names = names
        self._shapes: dict[int, Shape] = {}
        self._relays: dict[int, subprocess.Popen[bytes]] = {}
        self._netem = netem  # None: detected by the first shape()

    @staticmethod
    def can_shape(*, netem: bool = False) -> str | None:
        """Return why links cannot be shaped, or None if they can. With `netem`, the relay does not count."""
        reason = Hosts.available()
        if reason is not None:
            return reason
        name = f"{_new_name('hf')}-probe"
        try:
            _ip([f"netns add {name}"])
            _run(["tc", "-n", name, "qdisc", "add", "dev", "lo", "root", *Shape(1.0, 1.0, 1.0).netem()])
        except (HostsError, OSError) as error:
            reason = f"no netem: {_reason(error)}"
        finally:
            _remove(name)
        if reason is None or netem:
            return reason
        try:
            relay.packet_socket("lo").close()
        except OSError as error:
            return f"{reason}; and no relay: {error}"
        return None

    def make(self, indices: Sequence[int]) -> None:
        super().make(indices)
        for index in indices:
            if index in self._shapes:
                self.shape(index, self._shapes[index])

    def forget(self, index: int) -> None:
        shape = self._shapes.get(index)
        self.shape(index, None)
        if shape is not None:
            self._shapes[index] = shape
        super().forget(index)

    def close(self) -> None:
        with contextlib.ExitStack() as stack:
            stack.callback(super().close)
            for process in self._relays.values():
                stack.callback(_reap, process)
                stack.callback(process.kill)

    def names_of(self, index: int) -> list[str]:
        """Lines for the hosts file of host `index`."""
        match self._names:
            case "none":
                return []
            case "loopback":
                return [f"127.0.1.1 host{index}"]
            case "own":
                return super().names_of(index)
            case "all":
                return [f"{self.address_of(other)} host{other}" for other in range(self.count)]

    def heal(self) -> None:
        """Undo partition() and every cut()."""
        self.cut_off.clear()
        super().heal()

    def _is_wired(self, host: EmulatedHost) -> bool:
        return host.is_on and host.index not in self.cut_off

    def _port(self, index: int) -> str:
        return f"q{index}" if index in self._relays else super()._port(index)

    def shape(self, index: int, shape: Shape | None) -> None:
        """Set or remove the shaping of a host's link."""
        if self._netem is None:
            self._netem = self.can_shape(netem=True) is None
        if shape is None:
            self._shapes.pop(index, None)
        else:
            self._shapes[index] = shape
        if not self._hosts[index].is_on and shape is not None:
            return
        if self._netem:
            self._shape_by_netem(index, shape)
        else:
            self._shape_by_relay(index, shape)

    def _shape_by_netem(self, index: int, shape: Shape | None) -> None:
        for name, device in ((self._hosts[index].name, "eth0"), (self.switch, f"p{index}")):
            qdisc = ["tc", "-n", name, "qdisc"]
            subprocess.run([*qdisc, "del", "dev", device, "root"], capture_output=True, timeout=COMMAND_S, check=False)
            if shape is not None:
                _run([*qdisc, "add", "dev", device, "root", *shape.netem()])

    def _shape_by_relay(self, index: int, shape: Shape | None) -> None:
        """Insert a relay between the host's port and the bridge: p ── relay ── r ═ q ── bridge."""
        old = self._relays.pop(index, None)
        if old is not None:
            old.kill()
            old.wait(END_S)
            _ip([f"link del dev q{index}"], self.switch)
            self._wired.pop(f"q{index}", None)
        if shape is not None:
            pair = f"link add name q{index} type veth peer name r{index}"
            _ip([pair, f"link set dev q{index} up", f"link set dev r{index} up"], self.switch)
            numbers = [str(number) for number in (shape.delay_ms, shape.loss_pct, shape.rate_mbit, index)]
            command = [sys.executable, "-I", "-S", relay.__file__, f"p{index}", f"r{index}", *numbers]
            process = self._relays[index] = subprocess.Popen(
                ["nsenter", f"--net={NAMESPACES / self.switch}", *command],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                start_new_session=True,
            )
            assert process.stdout is not None
            with process.stdout as told:
                if told.readline() != b"ready\n":
                    raise HostsError(f"the relay of host {index} did not start")
        self.wire()


# ---- jobs --------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class HostsEnded(jobs.Ended):
    """The results of a multi-host job, combined and per host. `code` is the first nonzero exit code."""

    codes: dict[int, int] = field(default_factory=dict)
    outs: dict[int, str] = field(default_factory=dict)
    errs: dict[int, str] = field(default_factory=dict)


class HostJob:
    """`holdfast run` on several hosts. They share `folder`/out, and each has its records in `folder`/host<i>."""

    def __init__(self, hosts: Hosts, folder: Path, command: Callable[[int], list[str]], env: dict[str, str]) -> None:
        self.hosts, self.folder = hosts, folder
        self.processes: dict[int, Process] = {}
        self._command, self._env = command, env

    def start(self, index: int) -> Process:
        """Start the command on host `index`."""
        folder = self.folder / f"host{index}"
        folder.mkdir(parents=True, exist_ok=True)
        self.processes[index] = self.hosts[index].popen(
            self._command(index), env=self._env, cwd=folder, stdout=folder / "run.out", stderr=folder / "run.err"
        )
        return self.processes[index]

    def restart(self, index: int) -> Process:
        """Run the same command again on a host that returns after kill() or power_off()."""
        self.hosts[index].kill()
        self.hosts[index].power_on()
        return self.start(index)

    def wait(self, deadline_s: float, only: set[int] | None = None) -> HostsEnded:
        """Wait for the job to exit on all hosts, or on `only`. At the deadline, kill it and fail with its output."""
        end = time.monotonic() + deadline_s
        waited = {i: process for i, process in self.processes.items() if only is None or i in only}
        for process in waited.values():
            try:
                process.wait(max(0.0, end - time.monotonic()))
            except subprocess.TimeoutExpired:
                self.kill()
                raise AssertionError(f"the job did not finish within {deadline_s:.0f} s\n{self.tails()}") from None
        codes = {i: process.returncode for i, process in waited.items()}
        outs = {i: _read(process.out) for i, process in self.processes.items()}
        errs = {i: _read(process.err) for i, process in self.processes.items()}
        code = next((code for code in codes.values() if code), 0)
        both = ["\n".join(f"[host {i}]\n{text}" for i, text in texts.items()) for texts in (outs, errs)]
        return HostsEnded(code, both[0], both[1], self.events(), self.folder, codes, outs, errs)

    def kill(self) -> None:
        """Kill the job on every host."""
        for index in self.processes:
            self.hosts[index].kill()

    def tails(self) -> str:
        """The end of each host's output."""
        return "\n".join(f"===== host {i} ({p.poll()})\n{p.tail()}" for i, p in self.processes.items())

    def events(self) -> list[dict[str, Any]]:
        """Return all hosts' events in time order, including those from before a restart. `on` is the host's index."""
        found = []
        for index in self.processes:
            for path in (self.folder / f"host{index}").glob("events.jsonl*"):
                for line in path.read_text().splitlines():
                    # A host that was killed while writing leaves a partial line.
                    with contextlib.suppress(ValueError):
                        found.append({**json.loads(line), "on": index})
        return sorted(found, key=lambda event: int(event.get("monotonic_ns", 0)))


def start_job(
    hosts: Hosts,
    script: Path,
    arguments: Sequence[str] = (),
    *,
    nproc: int = 1,
    nnodes: int | str | None = None,
    options: Sequence[str] = (),
    env: dict[str, str] | None = None,
    on: Sequence[int] | None = None,
    out: bool = True,
) -> HostJob:
    """Start `holdfast run` on every host, or only on those in `on`. HostJob.start() adds a host later.

    With `out`, the script is also given a shared --out folder.
    """
    number = len(list(hosts.folder.glob("job*")))
    folder = hosts.folder / f"job{number}"
    folder.mkdir(parents=True)
    endpoint, job = f"{hosts[0].address}:{hosts[0].free_port()}", f"hosts-{secrets.token_hex(4)}"
    to = ["--out", str(folder / "out")] if out else []
    meet = [] if "--rdzv-file" in options else ["--rdzv-backend", "c10d", "--rdzv-endpoint", endpoint]

    def command(index: int) -> list[str]:
        return [
            sys.executable, "-m", "holdfast.launcher.cli", "run",
            "--nnodes", str(nnodes or len(hosts)), "--nproc-per-node", str(nproc),
            *meet, "--rdzv-id", job, *any_batch(*options),
            "--events", str(folder / f"host{index}" / "events.jsonl"),
            *options, str(script), *arguments, *to,
        ]  # fmt: skip

    started = HostJob(hosts, folder, command, env or {})
    for index in on if on is not None else range(len(hosts)):
        started.start(index)
    return started
