"""Several hosts on this machine: network namespaces on a switch of their own, to be killed, cut off and slowed down.

    Hosts(3)         switch:  [ bridge g0 ]── p0, p1, p2      a namespace too: nothing appears in the machine's own
                                 │   │   │    veth pairs
                     hosts[i]: eth0 10.77.R.10+i, loopback, processes, HOME, TMPDIR, XDG_RUNTIME_DIR, /dev/shm

    hosts[1].popen(command)        in that namespace; output in files under hosts[1].folder
    hosts[1].kill()                all its processes die; its kernel goes on and closes their connections
    hosts[1].power_off()           first the link, then the processes: nobody hears anything; power_on() forgets all
    hosts[1].cut() / .join(); hosts.partition({0, 1}, {2, 3}); hosts.heal()
    hosts[1].shape(delay_ms=20, loss_pct=1, rate_mbit=100) / .unshape()
    start_job(hosts, script, arguments).wait(60.0)             `holdfast run` on every host

The namespaces are those of `holdfast chaos --hosts` (launcher/chaos/namespaces.py); here are warm processes, jobs and
shaped links. shape() uses tc's netem where the kernel has it; elsewhere a relay, this file run as a script: a process
between the host's port and the switch that holds frames back.
"""

from __future__ import annotations

import contextlib
import errno
import heapq
import json
import os
import random
import secrets
import select
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Literal, TypeVar

from holdfast.launcher.chaos.namespaces import (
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

from support import jobs, warm

Found = TypeVar("Found")
TAIL: Final = 3000
# What a host's hosts file knows: nothing; its own name as 127.0.1.1 (Debian's way); its own name as its own address;
# the names of all. Where this machine allows no mount namespaces, hosts have its name and file, whatever was asked for.
Names = Literal["none", "loopback", "own", "all"]


# ---- small things ------------------------------------------------------------------------------------------


def wait_for(predicate: Callable[[], Found], deadline_s: float, what: str = "") -> Found:
    """What `predicate` returns as soon as that is true; AssertionError at the deadline."""
    end, pause = time.monotonic() + deadline_s, threading.Event()
    while not (found := predicate()):
        assert time.monotonic() < end, f"not within {deadline_s:.1f} s: {what or predicate}"
        pause.wait(0.02)
    return found


def _reap(process: subprocess.Popen[bytes]) -> None:
    """Take the exit code of one that was killed. A wait() that a signal handler interrupted takes it itself."""
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(1.0)


# ---- one host ----------------------------------------------------------------------------------------------


class Process(warm.Popen):
    """A process on a host, its output in files."""

    out: Path
    err: Path

    def tail(self) -> str:
        """The end of what it wrote."""
        texts = [f"--- {path.name}\n{_read(path)[-TAIL:]}" for path in (self.out, self.err) if path.exists()]
        return "\n".join(texts)


def _read(path: Path) -> str:
    return path.read_text(errors="replace") if path.exists() else ""


@dataclass(frozen=True, slots=True)
class Shape:
    """A link's properties, in each direction."""

    delay_ms: float = 0.0
    loss_pct: float = 0.0
    rate_mbit: float = 0.0

    def netem(self) -> list[str]:
        """tc's words; the limit is in packets, and must hold what is under way."""
        rate = ["rate", f"{self.rate_mbit}mbit"] if self.rate_mbit else []
        return ["netem", "limit", "20000", "delay", f"{self.delay_ms}ms", "loss", f"{self.loss_pct}%", *rate]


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
        """`command` to its end; what it printed. AssertionError with its errors if it does not end well."""
        process = self.popen(command, env=env, name=f"run{len(self._processes)}")
        try:
            code = process.wait(deadline_s)
        except subprocess.TimeoutExpired:
            process.kill()
            raise AssertionError(f"no end within {deadline_s} s: {list(command)}\n{process.tail()}") from None
        assert code == 0, f"exit code {code}: {list(command)}\n{process.tail()}"
        return _read(process.out)

    def python(self, code: str, *arguments: str) -> list[str]:
        """The command for a few lines of Python."""
        return [sys.executable, "-c", code, *arguments]

    def free_port(self) -> int:
        """A port that is free on this host's address, and stays so: only what runs here could take it."""
        code = "import socket, sys; s = socket.socket(); s.bind((sys.argv[1], 0)); print(s.getsockname()[1])"
        return int(self.run(self.python(code, self.address)))

    def wait_for(self, found: Callable[[], Found] | str, deadline_s: float) -> Found | str:
        """Wait until the predicate is true, or the text is in any output of this host's processes."""
        if not isinstance(found, str):
            return wait_for(found, deadline_s)
        text = found
        try:
            return wait_for(lambda: text if any(text in _read(p) for p in self.logs()) else "", deadline_s)
        except AssertionError:
            tails = "\n".join(process.tail() for process in self._processes)
            raise AssertionError(f"host {self.index} did not say {text!r} within {deadline_s:.1f} s\n{tails}") from None

    def logs(self) -> list[Path]:
        """Files with output."""
        return [path for process in self._processes for path in (process.out, process.err)]

    def kill(self) -> None:
        super().kill()
        for process in self._processes:
            _reap(process)

    def cut(self) -> None:
        """Silently lose all packets between this host and all others."""
        self._hosts.cut_off.add(self.index)
        self._hosts.wire()

    def join(self) -> None:
        """Undo cut(). A partition stays."""
        self._hosts.cut_off.discard(self.index)
        self._hosts.wire()

    def shape(self, *, delay_ms: float = 0.0, loss_pct: float = 0.0, rate_mbit: float = 0.0) -> None:
        """Delay, lose and slow down what this host sends and receives, each way by as much; connections stay.

        A packet is what the kernel hands over: up to 64 KB of one connection. What a rate holds back longer than a
        second is lost.
        """
        self._hosts.shape(self.index, Shape(delay_ms, loss_pct, rate_mbit))

    def unshape(self) -> None:
        """Undo shape(); what is under way may be lost."""
        self._hosts.shape(self.index, None)


# ---- all hosts ---------------------------------------------------------------------------------------------


class Hosts(EmulatedHosts):
    """Some hosts on one switch, with links that can be shaped; a context manager."""

    host_class = Host

    def __init__(
        self, count: int, *, netem: bool | None = None, folder: Path | None = None, names: Names = "own", **options: Any
    ) -> None:
        super().__init__(count, **options)
        self.folder = folder or self._root / "logs"
        self.cut_off: set[int] = set()
        self._names = names
        self._shapes: dict[int, Shape] = {}
        self._relays: dict[int, subprocess.Popen[bytes]] = {}
        self._netem = netem  # None: found out by the first shape()

    @staticmethod
    def can_shape(*, netem: bool = False) -> str | None:
        """Why links cannot be shaped, None if they can; with `netem`, why not by the kernel itself."""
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
            _frames("lo").close()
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
            for relay in self._relays.values():
                stack.callback(_reap, relay)
                stack.callback(relay.kill)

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
        """Replace what a host's link is like."""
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
        """p ── relay ── r ═ q on the bridge, instead of p on the bridge."""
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
            command = [sys.executable, str(Path(__file__).resolve()), f"p{index}", f"r{index}", *numbers]
            relay = self._relays[index] = subprocess.Popen(
                ["nsenter", f"--net={NAMESPACES / self.switch}", *command],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                start_new_session=True,
            )
            assert relay.stdout is not None
            with relay.stdout as told:
                if told.readline() != b"ready\n":
                    raise HostsError(f"the relay of host {index} did not start")
        self.wire()


# ---- jobs --------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class HostsEnded(jobs.Ended):
    """What a job left: jobs.Ended over all hosts (code: the first that is not 0), and each host's own."""

    codes: dict[int, int] = field(default_factory=dict)
    outs: dict[int, str] = field(default_factory=dict)
    errs: dict[int, str] = field(default_factory=dict)


class HostJob:
    """`holdfast run` on some hosts. Folders: `folder`/out for all, `folder`/host<i> for each host's record."""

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
        """The same command again, on a host that comes back: after kill(), or after power_off()."""
        self.hosts[index].kill()
        self.hosts[index].power_on()
        return self.start(index)

    def wait(self, deadline_s: float, only: set[int] | None = None) -> HostsEnded:
        """Wait for the end on all hosts (or `only` those); at the deadline kill all and fail with what they wrote."""
        end = time.monotonic() + deadline_s
        waited = {i: process for i, process in self.processes.items() if only is None or i in only}
        for process in waited.values():
            try:
                process.wait(max(0.0, end - time.monotonic()))
            except subprocess.TimeoutExpired:
                self.kill()
                raise AssertionError(f"no end within {deadline_s:.0f} s\n{self.tails()}") from None
        codes = {i: process.returncode for i, process in waited.items()}
        outs = {i: _read(process.out) for i, process in self.processes.items()}
        errs = {i: _read(process.err) for i, process in self.processes.items()}
        code = next((code for code in codes.values() if code), 0)
        both = ["\n".join(f"[host {i}]\n{text}" for i, text in texts.items()) for texts in (outs, errs)]
        return HostsEnded(code, both[0], both[1], self.events(), self.folder, codes, outs, errs)

    def kill(self) -> None:
        """End the job on every host, by force."""
        for index in self.processes:
            self.hosts[index].kill()

    def tails(self) -> str:
        """The end of each host's output."""
        return "\n".join(f"===== host {i} ({p.poll()})\n{p.tail()}" for i, p in self.processes.items())

    def events(self) -> list[dict[str, Any]]:
        """All hosts' records in order of time, older ones of restarted hosts included; `on` says whose it is."""
        found = []
        for index in self.processes:
            for path in (self.folder / f"host{index}").glob("events.jsonl*"):
                for line in path.read_text().splitlines():
                    # A host that died while it wrote leaves a torn line.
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
    """`holdfast run` of the script on every host (or those in `on`; HostJob.start() adds one). With --out for all."""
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
            *meet, "--rdzv-id", job,
            "--events", str(folder / f"host{index}" / "events.jsonl"),
            *options, str(script), *arguments, *to,
        ]  # fmt: skip

    started = HostJob(hosts, folder, command, env or {})
    for index in on if on is not None else range(len(hosts)):
        started.start(index)
    return started


# ---- the relay ---------------------------------------------------------------------------------------------


def _frames(device: str) -> socket.socket:
    """What comes in at a device, and the way out. The numbers are of linux/if_packet.h; Python does not name them."""
    end = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
    end.setsockopt(263, 15, 1)  # SOL_PACKET, PACKET_VNET_HDR
    end.setsockopt(263, 23, 1)  # PACKET_IGNORE_OUTGOING: else what we send comes back
    end.setsockopt(socket.SOL_SOCKET, 33, 1 << 26)  # SO_RCVBUFFORCE
    end.setblocking(False)
    end.bind((device, 3))  # ETH_P_ALL
    return end


def relay(devices: tuple[str, str], shape: Shape, seed: int) -> None:
    """Carry frames between two devices, late and not all, until killed.

    Frames come and go with what the kernel knows of them (virtio's header of 10 bytes): one may be 64 KB of a
    connection, its checksum still open. Loss and delay are per frame.
    """
    ends = [_frames(device) for device in devices]
    chance, late, count = random.Random(seed), list[tuple[float, int, int, bytes]](), 0
    free_at = [0.0, 0.0]  # when each direction has sent all that it was given
    watched = select.poll()
    for end in ends:
        watched.register(end, select.POLLIN)
    print("ready", flush=True)
    while True:
        pause_ms = 1000 * max(0.0, late[0][0] - time.monotonic()) if late else None
        ready = {descriptor for descriptor, _ in watched.poll(pause_ms)}
        now = time.monotonic()
        for end in [end for end in ends if end.fileno() in ready]:
            with contextlib.suppress(BlockingIOError):
                frame = end.recv(1 << 18)
                way = ends.index(end)
                sending_s = 8e-6 * len(frame) / shape.rate_mbit if shape.rate_mbit else 0.0
                if chance.random() < shape.loss_pct / 100.0 or free_at[way] > now + 1.0:
                    continue  # lost; or more waits than a switch would hold
                free_at[way] = max(now, free_at[way]) + sending_s
                count += 1
                heapq.heappush(late, (free_at[way] + shape.delay_ms / 1000.0, count, 1 - way, frame))
        while late and late[0][0] <= time.monotonic():
            _, _, way, frame = heapq.heappop(late)
            try:
                ends[way].send(frame)
            except OSError as error:
                if error.errno not in (errno.ENOBUFS, errno.ENETDOWN, errno.EAGAIN, errno.ENXIO):
                    raise


if __name__ == "__main__":
    relay((sys.argv[1], sys.argv[2]), Shape(*map(float, sys.argv[3:6])), int(sys.argv[6]))
