"""Several hosts on one machine, each with a real snapshot manager and parity service.

The calling process acts as the ranks: it writes snapshots and waits for their parity. A snapshot's bytes are derived
from the seed, slot and step, so a rebuilt snapshot can be checked without storing the original. `buffer` is the index
of a snapshot buffer.
"""

import contextlib
import json
import os
import secrets
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

import numpy as np

from holdfast.ckpt.ipc.sockets import readable
from holdfast.ckpt.memory.client import ManagerClient
from holdfast.ckpt.memory.memfd import MappedBuffer
from holdfast.ckpt.memory.table import ALIGN_BYTES, HEADER_BYTES, ArenaEntry, aligned, arena_bytes, layout
from holdfast.ckpt.parity.client import ParityServiceClient
from holdfast.ckpt.parity.placement.place import place
from holdfast.ckpt.parity.placement.redundancy import HostInfo, Placement, Redundancy, SlotInfo
from holdfast.ckpt.parity.shared_page import ProtectedPage
from holdfast.proto.errors import PeerLost

DEADLINE_S = 120.0
JOB = "job-protect"
TOKEN = "secret"
PLAN = bytes(8) + b"plan".ljust(24)
ENVIRONMENT = {"TEST_TOKEN": TOKEN, "PYTHONSAFEPATH": "1", "OMP_NUM_THREADS": "1"}


def wait_for(condition: Callable[[], bool], what: str, deadline_s: float = DEADLINE_S) -> None:
    """Poll a condition that other processes make true. Raises AssertionError with `what` at the deadline."""
    deadline = time.monotonic() + deadline_s
    turn = threading.Event()
    while not condition():
        assert time.monotonic() < deadline, what
        turn.wait(0.01)


def entries_of(slot: int, nbytes: int) -> list[ArenaEntry]:
    """Describe two tensors of odd sizes that total `nbytes`, and a small extra tensor."""
    first = nbytes // 3
    return [
        ArenaEntry("w", "weight", "U8", (first,), 0, first),
        ArenaEntry("w", "exp_avg", "U8", (nbytes - first,), 0, nbytes - first),
        ArenaEntry("rng", "extra", "U8", (100 + slot,), 0, 100 + slot),
    ]


def image_bytes(slot: int, nbytes: int) -> int:
    """Return the size of the snapshot image with these entries, which excludes the header and the table."""
    return aligned(layout(entries_of(slot, nbytes))[1], ALIGN_BYTES) - HEADER_BYTES


def content(seed: int, slot: int, step: int, nbytes: int) -> list[bytes]:
    """Return the bytes of each entry of a slot after a step."""
    generator = np.random.SFC64([seed, slot, step])  # Its raw words are faster than Generator.bytes().
    sizes = [entry.nbytes for entry in entries_of(slot, nbytes)]
    return [generator.random_raw(size // 8 + 1).view(np.uint8)[:size].tobytes() for size in sizes]


def metadata(slot: int, step: int) -> dict[str, Any]:
    """Return metadata that must survive a JSON round trip unchanged."""
    return {"lr": 0.1 / (step + 1), "slot": slot, "names": ["é", 'q"', None]}


@dataclass
class ParityHost:
    """The two service processes of one host, and their addresses."""

    popen: ClassVar[Callable[..., subprocess.Popen[bytes]]] = subprocess.Popen
    """Starts the services."""

    number: int
    manager_socket: str = ""
    control: str = ""
    address: str = ""
    manager: subprocess.Popen[bytes] | None = None
    parity_service: subprocess.Popen[bytes] | None = None
    writer: ManagerClient | None = None
    buffers: dict[tuple[int, int], MappedBuffer] = field(default_factory=dict)

    def start(self) -> None:
        """Start both services on new socket names."""
        name = f"holdfast-test-{secrets.token_hex(8)}"
        self.manager_socket, self.control = f"{name}-smp", f"{name}-protect"
        command = [sys.executable, "-m", "holdfast.ckpt.memory.manager", "--socket", self.manager_socket, "--job", JOB]
        command += ["--ttl", "60", "--token-env", "TEST_TOKEN"]
        self.manager = type(self).popen(
            command, env={**os.environ, **ENVIRONMENT}, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        clients: list[ManagerClient] = []

        def answers() -> bool:
            with contextlib.suppress(PeerLost):
                clients.append(
                    ManagerClient(self.manager_socket, job=JOB, token=TOKEN, role="rank", timeout_s=DEADLINE_S)
                )
            return bool(clients)

        wait_for(answers, "the snapshot manager is not listening")
        self.writer = clients[0]
        self.start_parity_service()

    def start_parity_service(self) -> None:
        """Start only the parity service."""
        reading, writing = os.pipe()
        command = [
            sys.executable,
            "-m",
            "holdfast.ckpt.parity",
            "--manager-socket",
            self.manager_socket,
            "--control",
            self.control,
        ]
        command += ["--job", JOB, "--bind", "127.0.0.1:0", "--token-env", "TEST_TOKEN", "--news-fd", "1"]
        command += ["--nice", "0"]
        quiet = None if os.environ.get("PROTECT_LOG") else subprocess.DEVNULL
        self.parity_service = type(self).popen(
            command, env={**os.environ, **ENVIRONMENT}, stdin=subprocess.DEVNULL, stderr=quiet, stdout=writing
        )
        os.close(writing)
        with os.fdopen(reading, "rb") as ready:
            assert readable(ready, DEADLINE_S), "the parity service did not start in time"
            line = ready.readline()
        assert line, "the parity service exited during startup"
        self.address = json.loads(line)["address"]

    def kill(self) -> None:
        """Simulate the loss of the host by killing both services."""
        for process in (self.parity_service, self.manager):
            if process is not None:
                process.kill()
                process.wait(DEADLINE_S)
        self.manager = self.parity_service = None
        for mapped in self.buffers.values():
            mapped.close()
        self.buffers.clear()
        if self.writer is not None:
            self.writer.close()
            self.writer = None

    @property
    def alive(self) -> bool:
        """Whether the services were started and have not been killed."""
        return self.manager is not None

    def client(self, role: str = "admin", timeout_s: float = DEADLINE_S) -> ParityServiceClient:
        """Connect to the parity service."""
        return ParityServiceClient(self.control, job=JOB, token=TOKEN, role=role, timeout_s=timeout_s)

    def status(self) -> dict[str, Any]:
        """Return the parity service's status."""
        with self.client() as client:
            return client.status()

    def states(self) -> dict[tuple[int, int], tuple[str, int]]:
        """Return the state and step of each snapshot buffer, by slot and buffer index."""
        assert self.writer is not None
        return {(buffer.slot, buffer.index): (buffer.state, buffer.step) for buffer in self.writer.list()}


class ParityCluster:
    """Hosts and their slots. `sizes` gives the bytes of each slot, and slot s is placed on host s % hosts."""

    host_class = ParityHost

    def __init__(self, sizes: Mapping[int, int], hosts: int, *, seed: int = 1) -> None:
        self.sizes = dict(sizes)
        self.seed = seed
        self.hosts = [self.host_class(number) for number in range(hosts)]
        self.home = {slot: slot % hosts for slot in sizes}
        self.number = 0
        self.placement: Placement | None = None
        self.turn: dict[int, int] = {}

    def start(self, only: Sequence[int] | None = None) -> None:
        """Start all hosts, or only the given ones."""
        for host in self.hosts:
            if only is None or host.number in only:
                host.start()

    def live(self) -> list[ParityHost]:
        """Return the hosts that are running."""
        return [host for host in self.hosts if host.alive]

    def place(self, redundancy: str | tuple[int, int], *, slots: Sequence[int] | None = None) -> Placement:
        """Compute a placement over the running hosts."""
        live = self.live()
        chosen = self.sizes if slots is None else slots
        k_m = Redundancy.parse(redundancy, len(live)) if isinstance(redundancy, str) else Redundancy(*redundancy)
        infos = [SlotInfo(s, self.home[s], image_bytes(s, self.sizes[s])) for s in chosen]
        hosts = [HostInfo(host.number, f"host-{host.number}") for host in live]
        return place(infos, hosts, k_m, self.number + 1)

    def tell(self, placement: Placement | None, hosts: Sequence[int] | None = None) -> None:
        """Send the topology to all running hosts, or only to the given ones."""
        self.number += 1
        self.placement = placement
        addresses = {host.number: host.address for host in self.live()}
        for host in self.live():
            if hosts is None or host.number in hosts:
                with host.client() as client:
                    assert client.topology(self.number, host.number, addresses, placement)

    def write(self, step: int, slots: Sequence[int] | None = None, *, tell: bool = True) -> None:
        """Snapshot `step` into each slot's next buffer. With `tell`, report the copy to the snapshot manager."""
        for slot in self.sizes if slots is None else slots:
            host = self.hosts[self.home[slot]]
            if not host.alive:
                continue
            buffer = self.turn.get(slot, 0)
            self.turn[slot] = 1 - buffer
            self.fill(host, slot, buffer, step)
            if tell:
                assert host.writer is not None
                host.writer.copied(slot, buffer, step)

    def content(self, slot: int, step: int) -> list[bytes]:
        """Return the bytes of each entry that this cluster writes for a slot and step."""
        return content(self.seed, slot, step, self.sizes[slot])

    def fill(self, host: ParityHost, slot: int, buffer: int, step: int) -> MappedBuffer:
        """Write one snapshot buffer as a rank would."""
        assert host.writer is not None
        entries, meta = entries_of(slot, self.sizes[slot]), metadata(slot, step)
        mapped = host.buffers.get((slot, buffer))
        if mapped is None:
            mapped = host.buffers[slot, buffer] = host.writer.arena(slot, buffer, arena_bytes(entries, meta))
        placed = mapped.buffer.begin(step, PLAN, 3, entries, meta)
        for entry, data in zip(placed, self.content(slot, step), strict=True):
            mapped.buffer.view(entry)[:] = data
        mapped.buffer.finish()
        return mapped

    def wait_protected(self, step: int, deadline_s: float = DEADLINE_S) -> None:
        """Wait until every running host reports `step` as protected under the current placement."""
        assert self.placement is not None
        number = self.placement.number
        with contextlib.ExitStack() as stack:
            pages: dict[int, ProtectedPage] = {}
            for host in self.live():
                with host.client() as client:
                    pages[host.number] = stack.enter_context(client.page())

            def done() -> bool:
                return all(page.read()[0] == number and page.read()[1] >= step for page in pages.values())

            try:
                wait_for(done, f"step {step} is not protected", deadline_s)
            except AssertionError as error:
                words = {host: page.read() for host, page in pages.items()}
                errors = {host.number: host.status()["errors"] for host in self.live()}
                raise AssertionError(f"{error}: {words} {errors}") from None

    def check(self, host: ParityHost, slot: int, buffer: int, step: int) -> None:
        """Assert that `host` holds a sealed snapshot of `slot` at `step` with the expected bytes."""
        assert host.writer is not None
        with host.writer.open(slot, buffer) as mapped:
            table = mapped.buffer.read(step, PLAN)
            mapped.buffer.verify()
            assert table.metadata == metadata(slot, step)
            assert table.incarnation == 3
            found = [bytes(mapped.buffer.view(entry)) for entry in table.entries]
        assert found == self.content(slot, step)
        assert host.states()[slot, buffer] == ("SEALED", step)

    def close(self) -> None:
        """Kill all services."""
        for host in self.hosts:
            host.kill()
