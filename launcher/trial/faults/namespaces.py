"""Emulates several hosts on one machine as network namespaces on a private switch, to be killed or partitioned.

    EmulatedHosts(3)   switch: [ bridge g0 ]── p0, p1, p2     also a namespace, so the machine's own is unchanged
                                  │   │   │    veth pairs
                       hosts[i]: eth0 10.77.R.10+i, loopback, processes, HOME, TMPDIR, XDG_RUNTIME_DIR, /dev/shm

A disconnected link drops packets silently. Neighbour entries are static, so that an unanswered ARP request cannot
reveal that a peer is gone. Hosts share the clock, the disk, the process ids and the cores. Emulation requires root,
iproute2 and util-linux; available() reports what is missing. Invariants:

- No namespace, process or folder remains after the `with` block, even after an exception or SIGTERM. Names identify the
  process that created them, so the next run removes what a killed run left behind.
- The machine's own network and processes are never touched.
"""

import contextlib
import ctypes
import os
import random
import re
import secrets
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import FrameType
from typing import Any, Final, Self

from holdfast.proto.linux import ProcessHandle

from ...processes import read_stat

NAMESPACES: Final = Path("/run/netns")
SHARED_MEMORY: Final = Path("/dev/shm")
COMMAND_S: Final = 30.0
END_S: Final = 20.0
CLONE_NEWNET: Final = 0x40000000
OURS: Final = re.compile(r"[a-z][a-z0-9]*-(?P<pid>\d+)-(?P<started>\d+)-[0-9a-f]{4}(-(\d+|switch|probe))?")
# Sets a private host name, /dev/shm and hosts file where the machine allows it, then execs the program.
ENTER: Final = """
echo "$1" > /proc/sys/kernel/hostname
mount --bind "$2" /dev/shm
mount --bind "$3" /etc/hosts
shift 3
exec "$@"
"""


class HostsError(Exception):
    """A namespace or a link could not be created, changed or removed."""


def _run(command: Sequence[str], text: str = "") -> str:
    done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=COMMAND_S, check=False)
    if done.returncode:
        raise HostsError(f"{' '.join(command)}: {done.stderr.strip() or done.returncode}\n{text}")
    return done.stdout


def _reason(error: Exception) -> str:
    """Return a tool's error message without the command line."""
    return str(error).splitlines()[0].rpartition(": ")[2]


def _ip(lines: Sequence[str], namespace: str = "") -> None:
    """Run `ip` commands in one batch, because starting a process costs more than the commands do."""
    if lines:
        _run(["ip", *(["-n", namespace] if namespace else []), "-batch", "-"], "\n".join(lines) + "\n")


def _started(pid: int) -> int | None:
    """Return a process's start time in ticks since boot, or None if it is gone. Pid and start time are unique."""
    stat = read_stat(pid)
    return None if stat is None or stat.state in "ZX" else stat.started


def _identity(path: str | Path) -> tuple[int, int] | None:
    """Return the identity of the namespace that a file refers to."""
    try:
        stat = os.stat(path)
    except OSError:
        return None
    return stat.st_dev, stat.st_ino


def _pids_in(namespace: tuple[int, int]) -> list[int]:
    """Return the other processes in a network namespace. Zombies belong to none."""
    pids = [int(entry) for entry in os.listdir("/proc") if entry.isdecimal() and int(entry) != os.getpid()]
    return [pid for pid in pids if _identity(f"/proc/{pid}/ns/net") == namespace]


def _kill_all(namespace: tuple[int, int] | None) -> None:
    """Kill all processes in a namespace. Repeats until none remain, because one may fork during the scan."""
    end = time.monotonic() + END_S
    while namespace is not None and (pids := _pids_in(namespace)):
        with contextlib.ExitStack() as stack:
            killed = []
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    process = stack.enter_context(ProcessHandle(pid))
                    if _identity(f"/proc/{pid}/ns/net") == namespace:  # the pid was not reused since the scan
                        process.send_signal(signal.SIGKILL)
                        killed.append(process)
            for process in killed:
                process.exited(end - time.monotonic())
        if time.monotonic() > end:
            raise HostsError(f"processes {pids} did not exit after SIGKILL")


def _remove(name: str) -> None:
    """Remove a namespace, if it exists, and kill its processes."""
    _kill_all(_identity(NAMESPACES / name))
    if (NAMESPACES / name).exists():
        subprocess.run(["ip", "netns", "del", name], capture_output=True, timeout=COMMAND_S, check=False)


def sweep(prefix: str = "hf") -> None:
    """Remove the namespaces and folders of earlier runs whose process has exited."""
    for folder in (NAMESPACES, SHARED_MEMORY, Path(tempfile.gettempdir())):
        for name in os.listdir(folder) if folder.is_dir() else []:
            made = OURS.fullmatch(name) if name.startswith(f"{prefix}-") else None
            if made is None or _started(int(made["pid"])) == int(made["started"]):
                continue
            if folder == NAMESPACES:
                _remove(name)
            else:
                shutil.rmtree(folder / name, ignore_errors=True)


def _new_name(prefix: str) -> str:
    return f"{prefix}-{os.getpid()}-{_started(os.getpid())}-{secrets.token_hex(2)}"


class EmulatedHost:
    """One emulated host. Created by EmulatedHosts."""

    def __init__(self, hosts: EmulatedHosts, index: int, private: Path, memory: Path) -> None:
        self.index, self.address = index, hosts.address_of(index)
        self.name = f"{hosts.name}-{index}"
        self.is_on = True
        self._hosts, self._private, self.memory = hosts, private, memory
        for path in (*(private / name for name in ("home", "run", "tmp")), memory):
            path.mkdir(parents=True, exist_ok=True)
        (private / "run").chmod(0o700)
        (private / "hosts").write_text("".join(f"{line}\n" for line in ("127.0.0.1 localhost", *hosts.names_of(index))))

    def environment(self) -> dict[str, str]:
        """Return the environment variables that are specific to this host."""
        places = {"HOME": "home", "XDG_RUNTIME_DIR": "run", "TMPDIR": "tmp"}
        return {name: str(self._private / place) for name, place in places.items()}

    def enter(self) -> list[str]:
        """Return the prefix that makes a command run on this host."""
        command = ["nsenter", f"--net={NAMESPACES / self.name}"]
        if not self._hosts.own_names:
            return command
        return [*command, "unshare", "--uts", "--mount", "sh", "-ec", ENTER, "sh", f"host{self.index}",
                str(self.memory), str(self._private / "hosts")]  # fmt: skip

    def pids(self) -> list[int]:
        """Return every process in this namespace, regardless of its parent."""
        identity = _identity(NAMESPACES / self.name)
        return _pids_in(identity) if identity else []

    def kill(self) -> None:
        """Kill every process on this host with SIGKILL. The kernel then closes their connections."""
        _kill_all(_identity(NAMESPACES / self.name))

    def power_off(self) -> None:
        """Disconnect the link so that peers get no FIN or RST, then kill all processes. HOME is preserved."""
        if self.is_on:
            self.is_on = False
            self._hosts.wire()
            self.kill()
            self._hosts.forget(self.index)
            for path in (self._private / "run", self._private / "tmp", self.memory):
                for entry in path.iterdir():
                    shutil.rmtree(entry) if entry.is_dir() and not entry.is_symlink() else entry.unlink()

    def power_on(self) -> None:
        """Bring up an empty host at the same address. It answers packets of old connections with a reset."""
        if not self.is_on:
            self.is_on = True
            self._hosts.make([self.index])


class EmulatedHosts:
    """A context manager for a set of emulated hosts on one switch."""

    host_class = EmulatedHost

    def __init__(self, count: int, *, prefix: str | None = None) -> None:
        assert 1 <= count <= 200
        self.count = count
        self.name = _new_name(prefix or "hf")
        assert OURS.fullmatch(self.name), f"a prefix must consist of lowercase letters and digits, got {prefix!r}"
        self.network = random.SystemRandom().randrange(1, 255)
        self.own_names = False
        self._root = Path(tempfile.gettempdir()) / self.name
        self._memory = SHARED_MEMORY / self.name
        self._groups: tuple[frozenset[int], ...] = ()
        self._bridges = 0
        self._wired: dict[str, str] = {}  # port -> bridge
        self._hosts: list[EmulatedHost] = []
        self._handlers: tuple[Any, Any] = None, None

    @property
    def switch(self) -> str:
        """The name of the switch's namespace."""
        return f"{self.name}-switch"

    def address_of(self, index: int) -> str:
        """Return the IP address of host `index`."""
        return f"10.77.{self.network}.{10 + index}"

    def names_of(self, index: int) -> list[str]:
        """Lines for the hosts file of host `index`."""
        return [f"{self.address_of(index)} host{index}"]

    def _hardware(self, index: int) -> str:
        return f"02:77:00:00:{self.network:02x}:{index:02x}"

    @staticmethod
    def available() -> str | None:
        """Return the reason why this machine cannot emulate hosts, or None if it can."""
        if os.geteuid() != 0:
            return "network namespaces need root"
        missing = [tool for tool in ("ip", "nsenter") if shutil.which(tool) is None]
        if missing:
            return f"{' and '.join(missing)} not found; install iproute2 and util-linux"
        name = f"{_new_name('hf')}-probe"
        try:
            _ip([f"netns add {name}"])
            pair = "link add name p0 type veth peer name q0"
            _ip(["link add name g0 type bridge", pair, "link set dev p0 master g0 up"], name)
            _run(["nsenter", f"--net={NAMESPACES / name}", "true"])
        except (HostsError, OSError, subprocess.TimeoutExpired) as error:
            return f"cannot create network namespaces: {_reason(error)}"
        finally:
            _remove(name)
        return None

    # ---- lifecycle ----

    def __enter__(self) -> Self:
        reason = self.available()
        if reason is not None:
            raise HostsError(reason)
        sweep(self.name.partition("-")[0])
        self._catch()
        try:
            self._build()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def __getitem__(self, index: int) -> EmulatedHost:
        return self._hosts[index]

    def __len__(self) -> int:
        return len(self._hosts)

    def __iter__(self) -> Iterator[EmulatedHost]:
        return iter(self._hosts)

    def _build(self) -> None:
        self._root.mkdir(mode=0o700)
        places = [str(SHARED_MEMORY), "/etc/hosts"]
        own = ["unshare", "--uts", "--mount", "sh", "-ec", ENTER, "sh", "host0", *places, "true"]
        with contextlib.suppress(OSError):
            self.own_names = subprocess.run(own, capture_output=True, timeout=COMMAND_S, check=False).returncode == 0
        for index in range(self.count):
            self._hosts.append(self.host_class(self, index, self._root / str(index), self._memory / str(index)))
        _ip([f"netns add {self.switch}"])
        self.make(range(self.count))

    def make(self, indices: Sequence[int]) -> None:
        """Create the namespaces and links of these hosts."""
        _ip([f"netns add {self._hosts[index].name}" for index in indices])
        pairs = []
        for index in indices:
            there = f"eth0 address {self._hardware(index)} netns {self._hosts[index].name}"
            pairs += [f"link add name p{index} type veth peer name {there}", f"link set dev p{index} up"]
        _ip(pairs, self.switch)
        for index in indices:
            others = [other for other in range(self.count) if other != index]
            _ip(
                [
                    "link set dev lo up",
                    f"addr add {self.address_of(index)}/24 brd + dev eth0",
                    "link set dev eth0 addrgenmode none up",
                    *(f"neigh add {self.address_of(o)} lladdr {self._hardware(o)} dev eth0" for o in others),
                ],
                self._hosts[index].name,
            )
        self.wire()

    def forget(self, index: int) -> None:
        """Remove a host's namespace, including its connections and ports."""
        _ip([f"link del dev p{index}"], self.switch)
        self._wired.pop(f"p{index}", None)
        _remove(self._hosts[index].name)

    def close(self) -> None:
        """Remove everything. Safe to call twice, and during any other operation."""
        with contextlib.ExitStack() as stack:  # callbacks run in reverse order, even if one fails
            stack.callback(self._release)
            for folder in (self._root, self._memory):
                stack.callback(shutil.rmtree, folder, ignore_errors=True)
            for name in (self.switch, *(host.name for host in self._hosts)):
                stack.callback(_remove, name)
            for host in self._hosts:
                stack.callback(host.kill)

    def _catch(self) -> None:
        """Install a SIGTERM handler that cleans up, then delivers the signal to the previous handler."""

        def stop(number: int, frame: FrameType | None) -> None:
            signal.signal(number, signal.SIG_IGN)  # a repeated signal must not restart the cleanup
            try:
                self.close()
            finally:
                signal.signal(number, previous)
                os.kill(os.getpid(), number)

        if threading.current_thread() is threading.main_thread():
            previous = signal.getsignal(signal.SIGTERM) or signal.SIG_DFL  # None: it was not set from Python
            self._handlers = stop, previous
            signal.signal(signal.SIGTERM, stop)

    def _release(self) -> None:
        """Restore the previous handler, unless a later one is installed. That one may still pass the signal here."""
        own, previous = self._handlers
        if own and signal.getsignal(signal.SIGTERM) is own and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, previous)

    # ---- the network ----

    def partition(self, *groups: set[int]) -> None:
        """Silently drop packets between the groups. Hosts that are in no group form one more group."""
        assert sum(map(len, groups)) == len(set().union(*groups)), "a host is in two groups"
        self._groups = tuple(frozenset(group) for group in groups)
        self.wire()

    def heal(self) -> None:
        """Undo partition()."""
        self._groups = ()
        self.wire()

    def wire(self) -> None:
        """Attach each port to its group's bridge, or to none. Moving ports detach first, so groups never connect."""
        wanted: dict[str, str] = {}
        for host in self._hosts:
            port = self._port(host.index)
            group = next((n for n, group in enumerate(self._groups, 1) if host.index in group), 0)
            if self._is_wired(host):
                wanted[port] = f"g{group}"
        leaves = [port for port, bridge in self._wired.items() if wanted.get(port) != bridge]
        enters = [(port, bridge) for port, bridge in wanted.items() if self._wired.get(port) != bridge]
        made = range(self._bridges, 1 + len(self._groups))
        bridges = [f"link add name g{n} type bridge forward_delay 0\nlink set dev g{n} up" for n in made]
        _ip(
            [
                *bridges,
                *(f"link set dev {port} nomaster" for port in leaves),
                *(f"link set dev {port} master {bridge}" for port, bridge in enters),
            ],
            self.switch,
        )
        self._bridges, self._wired = max(self._bridges, made.stop), wanted

    def _is_wired(self, host: EmulatedHost) -> bool:
        return host.is_on

    def _port(self, index: int) -> str:
        return f"p{index}"

    @contextlib.contextmanager
    def attached(self) -> Iterator[None]:
        """Let this thread, and threads that it starts, reach the hosts that are in no partition group."""
        bridge = [f"link set dev g0 address {self._hardware(255)}", f"addr add 10.77.{self.network}.1/24 dev g0"]
        _ip(["link set dev lo up", *bridge], self.switch)
        with open("/proc/thread-self/ns/net", "rb") as home, (NAMESPACES / self.switch).open("rb") as switch:
            _setns(switch.fileno())
            try:
                yield
            finally:
                _setns(home.fileno())


def _setns(descriptor: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(descriptor, CLONE_NEWNET):
        raise HostsError(f"setns: {os.strerror(ctypes.get_errno())}")
