"""Several hosts on one machine: network namespaces on a switch of their own, to be killed and cut off.

    EmulatedHosts(3)   switch: [ bridge g0 ]── p0, p1, p2     a namespace too: nothing appears in the machine's own
                                  │   │   │    veth pairs
                       hosts[i]: eth0 10.77.R.10+i, loopback, processes, HOME, TMPDIR, XDG_RUNTIME_DIR, /dev/shm

What is cut is silent: neighbours are entered by hand, so that no host learns from an unanswered ARP request that a peer
is gone. Hosts share the clock, the disk, the process ids and the cores. Needs root, iproute2 and util-linux:
available() says what is missing. Invariants:

* Nothing is left after the `with`: no namespace, process or folder; also after an exception, or SIGTERM. Names
  carry who made them, so what a killed run left behind is removed by the next one.
* Network and processes of the machine itself are never touched.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import random
import re
import secrets
import select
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

from ..processes import read_stat

NAMESPACES: Final = Path("/run/netns")
SHARED_MEMORY: Final = Path("/dev/shm")
COMMAND_S: Final = 30.0
END_S: Final = 20.0
CLONE_NEWNET: Final = 0x40000000
OURS: Final = re.compile(r"[a-z][a-z0-9]*-(?P<pid>\d+)-(?P<started>\d+)-[0-9a-f]{4}(-(\d+|switch|probe))?")
# Own host name, own /dev/shm, and a hosts file, as far as this machine allows; then the program, with the same pid.
ENTER: Final = """
echo "$1" > /proc/sys/kernel/hostname
mount --bind "$2" /dev/shm
mount --bind "$3" /etc/hosts
shift 3
exec "$@"
"""


class HostsError(Exception):
    """A namespace or a link could not be made, changed or removed."""


def _run(command: Sequence[str], text: str = "") -> str:
    done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=COMMAND_S, check=False)
    if done.returncode:
        raise HostsError(f"{' '.join(command)}: {done.stderr.strip() or done.returncode}\n{text}")
    return done.stdout


def _reason(error: Exception) -> str:
    """What a tool said, without which command it was."""
    return str(error).splitlines()[0].rpartition(": ")[2]


def _ip(lines: Sequence[str], namespace: str = "") -> None:
    """`ip` with many commands at once: a process costs more than what it does here."""
    if lines:
        _run(["ip", *(["-n", namespace] if namespace else []), "-batch", "-"], "\n".join(lines) + "\n")


def _started(pid: int) -> int | None:
    """When that process started, in ticks since boot; None if there is none. With the pid it names one for good."""
    stat = read_stat(pid)
    return None if stat is None or stat.state in "ZX" else stat.started


def _identity(path: str | Path) -> tuple[int, int] | None:
    """Which namespace a file stands for."""
    try:
        stat = os.stat(path)
    except OSError:
        return None
    return stat.st_dev, stat.st_ino


def _pids_in(namespace: tuple[int, int]) -> list[int]:
    """Other processes in a network namespace; one that has ended (a zombie) is in none."""
    pids = [int(entry) for entry in os.listdir("/proc") if entry.isdecimal() and int(entry) != os.getpid()]
    return [pid for pid in pids if _identity(f"/proc/{pid}/ns/net") == namespace]


def _kill_all(namespace: tuple[int, int] | None) -> None:
    """SIGKILL to all processes of a namespace, again until there are none: one may fork while we look."""
    end = time.monotonic() + END_S
    while namespace is not None and (pids := _pids_in(namespace)):
        with contextlib.ExitStack() as stack:
            handles: dict[int, int] = {}
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    handles[pid] = os.pidfd_open(pid)
                    stack.callback(os.close, handles[pid])
            poll, watched = select.poll(), set[int]()
            for pid, handle in handles.items():
                if _identity(f"/proc/{pid}/ns/net") == namespace:  # the handle is of the process that we looked at
                    with contextlib.suppress(ProcessLookupError):
                        signal.pidfd_send_signal(handle, signal.SIGKILL)
                    poll.register(handle, select.POLLIN)
                    watched.add(handle)
            while watched and time.monotonic() < end:
                for handle, _ in poll.poll(1000.0):
                    poll.unregister(handle)
                    watched.discard(handle)
        if time.monotonic() > end:
            raise HostsError(f"processes {pids} do not end")


def _remove(name: str) -> None:
    """A namespace with all that runs in it; nothing if it is not there."""
    _kill_all(_identity(NAMESPACES / name))
    if (NAMESPACES / name).exists():
        subprocess.run(["ip", "netns", "del", name], capture_output=True, timeout=COMMAND_S, check=False)


def sweep(prefix: str = "hf") -> None:
    """Remove what runs left behind whose process is gone."""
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
    """One namespace. Made by EmulatedHosts."""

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
        """What a process on this host finds, apart from what it inherits."""
        places = {"HOME": "home", "XDG_RUNTIME_DIR": "run", "TMPDIR": "tmp"}
        return {name: str(self._private / place) for name, place in places.items()}

    def enter(self) -> list[str]:
        """The words before a command that make it run on this host."""
        command = ["nsenter", f"--net={NAMESPACES / self.name}"]
        if not self._hosts.own_names:
            return command
        return [*command, "unshare", "--uts", "--mount", "sh", "-ec", ENTER, "sh", f"host{self.index}",
                str(self.memory), str(self._private / "hosts")]  # fmt: skip

    def pids(self) -> list[int]:
        """Every process in this namespace, whoever started it."""
        identity = _identity(NAMESPACES / self.name)
        return _pids_in(identity) if identity else []

    def kill(self) -> None:
        """SIGKILL to everything that runs here, until nothing does. The kernel then closes the connections."""
        _kill_all(_identity(NAMESPACES / self.name))

    def power_off(self) -> None:
        """Cut the link first, so that no FIN and no RST reaches anybody; then end all processes. HOME stays."""
        if self.is_on:
            self.is_on = False
            self._hosts.wire()
            self.kill()
            self._hosts.forget(self.index)
            for path in (self._private / "run", self._private / "tmp", self.memory):
                for entry in path.iterdir():
                    shutil.rmtree(entry) if entry.is_dir() and not entry.is_symlink() else entry.unlink()

    def power_on(self) -> None:
        """An empty host at the same address: it answers what belongs to old connections with a reset."""
        if not self.is_on:
            self.is_on = True
            self._hosts.make([self.index])


class EmulatedHosts:
    """Some hosts on one switch; a context manager."""

    host_class = EmulatedHost

    def __init__(self, count: int, *, prefix: str | None = None) -> None:
        assert 1 <= count <= 200
        self.count = count
        self.name = _new_name(prefix or "hf")
        assert OURS.fullmatch(self.name), f"a prefix is small letters and digits, got {prefix!r}"
        self.network = random.SystemRandom().randrange(1, 255)
        self.own_names = False
        self._root = Path(tempfile.gettempdir()) / self.name
        self._memory = SHARED_MEMORY / self.name
        self._groups: tuple[frozenset[int], ...] = ()
        self._bridges = 0
        self._wired: dict[str, str] = {}  # port -> bridge
        self._hosts: list[EmulatedHost] = []
        self._handler: Any = None

    @property
    def switch(self) -> str:
        """The namespace in the middle."""
        return f"{self.name}-switch"

    def address_of(self, index: int) -> str:
        """Where host `index` is reached."""
        return f"10.77.{self.network}.{10 + index}"

    def names_of(self, index: int) -> list[str]:
        """Lines for the hosts file of host `index`."""
        return [f"{self.address_of(index)} host{index}"]

    def _hardware(self, index: int) -> str:
        return f"02:77:00:00:{self.network:02x}:{index:02x}"

    @staticmethod
    def available() -> str | None:
        """Why there can be no hosts on this machine; None if there can."""
        if os.geteuid() != 0:
            return "network namespaces need root"
        missing = [tool for tool in ("ip", "nsenter") if shutil.which(tool) is None]
        if missing:
            return f"no {' and no '.join(missing)} on this machine (iproute2, util-linux)"
        name = f"{_new_name('hf')}-probe"
        try:
            _ip([f"netns add {name}"])
            pair = "link add name p0 type veth peer name q0"
            _ip(["link add name g0 type bridge", pair, "link set dev p0 master g0 up"], name)
            _run(["nsenter", f"--net={NAMESPACES / name}", "true"])
        except (HostsError, OSError, subprocess.TimeoutExpired) as error:
            return f"no network namespaces: {_reason(error)}"
        finally:
            _remove(name)
        return None

    # ---- life ----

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
        """Make the namespaces of these hosts and their links."""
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
        """Take away a host's namespace: connections, ports and all."""
        _ip([f"link del dev p{index}"], self.switch)
        self._wired.pop(f"p{index}", None)
        _remove(self._hosts[index].name)

    def close(self) -> None:
        """Remove everything. May be called twice, and in the middle of anything."""
        with contextlib.ExitStack() as stack:  # last in, first out; one that fails does not keep the others from it
            stack.callback(self._release)
            for folder in (self._root, self._memory):
                stack.callback(shutil.rmtree, folder, ignore_errors=True)
            for name in (self.switch, *(host.name for host in self._hosts)):
                stack.callback(_remove, name)
            for host in self._hosts:
                stack.callback(host.kill)

    def _catch(self) -> None:
        """On SIGTERM clean up, then let it do what it would have done: end the process, or call a handler."""

        def stop(number: int, frame: FrameType | None) -> None:
            self.close()
            os.kill(os.getpid(), number)

        if threading.current_thread() is threading.main_thread():
            self._handler = signal.signal(signal.SIGTERM, stop)

    def _release(self) -> None:
        if self._handler is not None and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, self._handler)
            self._handler = None

    # ---- the network ----

    def partition(self, *groups: set[int]) -> None:
        """Silently lose packets between the groups; hosts in none of them are one more group."""
        assert sum(map(len, groups)) == len(set().union(*groups)), "a host is in two groups"
        self._groups = tuple(frozenset(group) for group in groups)
        self.wire()

    def heal(self) -> None:
        """Undo partition()."""
        self._groups = ()
        self.wire()

    def wire(self) -> None:
        """Put each port on the bridge of its group, or on none. First all that move leave: no group sees another."""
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
        """Inside, this thread and those that it starts reach the hosts that are in no group of a partition."""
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
