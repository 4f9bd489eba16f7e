"""The snapshot manager as a process: what it retains when other processes die, and what it leaves when it dies.

Ranks are real processes that are killed with SIGKILL. They report their progress on a pipe, so no test sleeps.
"""

import contextlib
import json
import os
import random
import secrets
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from holdfast.ckpt.ipc.rpc import Channel
from holdfast.ckpt.ipc.sockets import readable
from holdfast.ckpt.memory.arena import ArenaBuffer, BufferState
from holdfast.ckpt.memory.client import LIMITS, BufferInfo, ManagerClient
from holdfast.ckpt.memory.memfd import MappedBuffer, create
from holdfast.ckpt.memory.records import PART_BYTES
from holdfast.ckpt.memory.table import ArenaEntry, arena_bytes
from holdfast.proto.errors import ConfigError, PeerLost, SnapshotCorrupt, SnapshotError, SnapshotIncomplete
from holdfast.proto.linux import ProcessHandle, memory_file

DEADLINE_S = 120.0
JOB = "job-1"
TOKEN = "secret"
PLAN = bytes(32)
ENTRIES = [
    ArenaEntry("w", "weight", "F32", (1000,), 0, 1000),
    ArenaEntry("w", "exp_avg", "F32", (1000,), 0, 1000),
]
META = {"lr": 1}
NBYTES = arena_bytes(ENTRIES, META)


@dataclass
class ManagerProcess:
    """A manager process under test."""

    name: str
    ttl_s: float
    cleanup: list[Path]
    process: subprocess.Popen[bytes] = field(init=False)

    def start(self) -> None:
        """Start it and wait until it listens."""
        self.process = self.spawn(stderr=None)
        manager = ProcessHandle(self.process.pid)
        deadline = time.monotonic() + DEADLINE_S
        try:
            while True:
                with contextlib.suppress(PeerLost):
                    self.client("admin").close()
                    return
                assert not manager.exited(0.01), "the manager ended"
                assert time.monotonic() < deadline, "the manager does not listen"
        finally:
            manager.close()

    def spawn(self, **options: Any) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "holdfast.ckpt.memory.manager", "--socket", self.name, "--job", JOB]
        command += ["--ttl", str(self.ttl_s), "--token-env", "TEST_TOKEN"]
        command += ["--cleanup", *map(str, self.cleanup)] if self.cleanup else []
        environment = {**os.environ, "TEST_TOKEN": TOKEN, "PYTHONSAFEPATH": "1"}
        return subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, **options)

    def client(self, role: str = "rank", **options: Any) -> ManagerClient:
        options = {"job": JOB, "token": TOKEN, "rank": 0, "timeout_s": DEADLINE_S, **options}
        return ManagerClient(self.name, role=role, **options)

    def kill(self) -> None:
        """Send SIGKILL, whatever state the process is in."""
        self.process.kill()
        self.process.wait(DEADLINE_S)

    def fds(self, client: ManagerClient) -> int:
        """The manager's descriptors, once `client` is its only client and all earlier requests are complete."""
        wait_for(lambda: client.stats()["connections"] == {"rank": 1}, "other connections end")
        return len(os.listdir(f"/proc/{self.process.pid}/fd"))


@pytest.fixture(autouse=True)
def patient_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    """A starved manager is not a lost one. The tests of deadlines set their own, once they are connected."""
    monkeypatch.setattr("holdfast.ckpt.memory.client.QUICK_S", DEADLINE_S)


@pytest.fixture
def manager(tmp_path: Path) -> Iterator[ManagerProcess]:
    manager = ManagerProcess(f"holdfast-test-{secrets.token_hex(8)}", ttl_s=60.0, cleanup=[])
    try:
        manager.start()
        yield manager
    finally:
        manager.kill()


def write(mapped: MappedBuffer, step: int) -> None:
    for entry in mapped.buffer.begin(step, PLAN, 0, ENTRIES, META):
        mapped.buffer.view(entry)[:] = bytes([step % 251]) * entry.nbytes
    mapped.buffer.finish()


def store(client: ManagerClient, slot: int, buffer: int, step: int) -> MappedBuffer:
    mapped = client.arena(slot, buffer, NBYTES)
    write(mapped, step)
    client.copied(slot, buffer, step)
    return mapped


def check(client: ManagerClient, slot: int, buffer: int, step: int) -> None:
    """Assert that a reader finds a complete snapshot of `step`."""
    with client.open(slot, buffer) as mapped:
        table = mapped.buffer.read(step, PLAN)
        mapped.buffer.verify()
        assert table.metadata == META
        for entry in table.entries:
            assert mapped.buffer.view(entry) == bytes([step]) * entry.nbytes


def states(client: ManagerClient) -> dict[tuple[int, int], tuple[str, int]]:
    return {(buffer.slot, buffer.index): (buffer.state, buffer.step) for buffer in client.list()}


def wait_for(condition: Callable[[], bool], what: str) -> None:
    """Poll for something that another process does without a notification."""
    deadline = time.monotonic() + DEADLINE_S
    turn = threading.Event()
    while not condition():
        assert time.monotonic() < deadline, what
        turn.wait(0.005)


RANK = """
import os, sys
from holdfast.ckpt.memory.table import ArenaEntry, arena_bytes
from holdfast.ckpt.memory.client import ManagerClient
name, job, token, slot, *steps = sys.argv[1:]
client = ManagerClient(name, job=job, token=token, role="rank", rank=int(slot), timeout_s=20.0)
entries = [ArenaEntry("w", state, "F32", (1000,), 0, 1000) for state in ("weight", "exp_avg")]
for number, word in enumerate(steps):
    step, _, torn = word.partition("-")
    mapped = client.arena(int(slot), number % 2, arena_bytes(entries, {"lr": 1}))
    placed = mapped.buffer.begin(int(step), bytes(32), 0, entries, {"lr": 1})
    for entry in placed[:1] if torn == "torn" else placed:
        mapped.buffer.view(entry)[:] = bytes([int(step)]) * entry.nbytes
    if torn != "torn":
        mapped.buffer.finish()
        if torn != "untold":
            client.copied(int(slot), number % 2, int(step))
print("ready", flush=True)
sys.stdin.read()
"""


@contextlib.contextmanager
def rank(manager: ManagerProcess, slot: int, *steps: str, script: str = RANK) -> Iterator[subprocess.Popen[bytes]]:
    """Start a rank that stores steps: "4", "5-torn" (killed while copying) or "5-untold" (killed before reporting)."""
    command = [sys.executable, "-c", script, manager.name, JOB, TOKEN, str(slot), *steps]
    environment = {**os.environ, "PYTHONSAFEPATH": "1"}
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, env=environment) as process:
        try:
            assert process.stdout is not None
            assert readable(process.stdout, DEADLINE_S), "the rank is late"
            assert process.stdout.readline() == b"ready\n"
            yield process
        finally:
            process.kill()


# ---- ranks that die -------------------------------------------------------------------------------------


def test_a_writer_killed_in_the_middle_of_a_copy_leaves_the_other_buffer_readable(manager: ManagerProcess) -> None:
    with rank(manager, 3, "4", "5-torn"):
        pass
    with manager.client() as client:
        assert states(client)[3, 1] == ("FILLING", 5)
        with pytest.raises(SnapshotIncomplete, match="FILLING"):
            client.open(3, 1)
        check(client, 3, 0, 4)


def test_a_copy_is_retained_although_its_writer_died_before_reporting_it(manager: ManagerProcess) -> None:
    with rank(manager, 0, "4", "5-untold"):
        pass
    with manager.client() as client:
        assert states(client)[0, 1] == ("COPIED", 5)
        check(client, 0, 1, 5)
        assert states(client)[0, 1] == ("SEALED", 5)


def test_arenas_survive_the_death_of_every_rank(manager: ManagerProcess) -> None:
    with rank(manager, 0, "6", "7"), rank(manager, 1, "6", "7"):
        pass
    with manager.client() as client:
        wait_for(lambda: client.stats()["connections"] == {"rank": 1}, "the dead ranks' connections end")
        for slot in (0, 1):
            for buffer in (0, 1):
                check(client, slot, buffer, 6 + buffer)


def test_a_replacement_continues_writing_in_the_dead_ranks_memory(manager: ManagerProcess) -> None:
    with rank(manager, 0, "6", "7-torn"):
        pass
    with manager.client(incarnation=1) as client:
        with store(client, 0, 1, 8):
            check(client, 0, 0, 6)
            check(client, 0, 1, 8)
        assert client.stats()["created"] == 2


RACER = """
import sys
from holdfast.ckpt.memory.table import ArenaEntry, arena_bytes
from holdfast.ckpt.memory.client import ManagerClient
client = ManagerClient(sys.argv[1], job=sys.argv[2], token=sys.argv[3], role="rank", rank=0, timeout_s=20.0)
entries = [ArenaEntry(str(i), "weight", "U8", (100_000,), 0, 100_000) for i in range(8)]
mapped = client.arena(0, 0, arena_bytes(entries, None))
step = 0
while True:
    step += 1
    for entry in mapped.buffer.begin(step, bytes(32), 0, entries, None):
        mapped.buffer.view(entry)[:] = bytes([step % 251]) * 100_000
    mapped.buffer.finish()
    client.copied(0, 0, step)
    if step == 3:
        print("ready", flush=True)
"""


def test_a_reader_racing_with_a_writer_gets_one_complete_step_or_an_error(manager: ManagerProcess) -> None:
    def read_one(client: ManagerClient) -> str:
        try:
            with client.open(0, 0) as mapped:
                table = mapped.buffer.read()
                data = b"".join(bytes(mapped.buffer.view(entry)) for entry in table.entries)
                mapped.buffer.confirm(table)
        except SnapshotIncomplete:
            return "told"
        return "whole" if data == bytes([table.step % 251]) * 800_000 else f"torn: {table.step} {set(data)}"

    outcomes: list[str] = []
    deadline = time.monotonic() + DEADLINE_S
    with manager.client() as client, rank(manager, 0, script=RACER):
        while outcomes.count("whole") < 20 or outcomes.count("told") < 20:
            outcomes.append(read_one(client))
            assert time.monotonic() < deadline, outcomes
        assert client.stats()["corrupt"] == 0
    assert set(outcomes) == {"whole", "told"}


# ---- readers --------------------------------------------------------------------------------------------


def test_a_byte_flipped_after_the_seal_is_found_and_never_offered_again(manager: ManagerProcess) -> None:
    with manager.client() as client, store(client, 0, 0, 4) as mapped:
        check(client, 0, 0, 4)
        entry = mapped.buffer.read(4).entries[1]
        mapped.buffer.view(entry)[17] ^= 1
        with client.open(0, 0) as reader, pytest.raises(SnapshotCorrupt, match="data does not match its sealed digest"):
            reader.buffer.verify()
        assert client.corrupt(0, 0, 4)
        assert states(client)[0, 0] == ("CORRUPT", 4)
        with pytest.raises(SnapshotCorrupt, match="marked corrupt"):
            client.open(0, 0)
        assert client.stats()["corrupt"] == 1
        write(mapped, 6)
        client.copied(0, 0, 6)
        check(client, 0, 0, 6)


def test_a_reader_that_is_wrong_about_corruption_destroys_nothing(manager: ManagerProcess) -> None:
    with manager.client() as client, store(client, 0, 0, 4):
        check(client, 0, 0, 4)
        assert not client.corrupt(0, 0, 4)
        assert not client.corrupt(0, 0, 3)
        check(client, 0, 0, 4)


def test_a_copy_that_the_manager_does_not_hold_is_refused(manager: ManagerProcess) -> None:
    with manager.client() as client, store(client, 0, 0, 4) as mapped:
        with pytest.raises(SnapshotIncomplete, match="no such snapshot buffer"):
            client.copied(0, 1, 4)
        with pytest.raises(SnapshotIncomplete, match="does not hold the reported step"):
            client.copied(0, 0, 5)
        mapped.buffer.begin(5, PLAN, 0, ENTRIES, META)
        with pytest.raises(SnapshotIncomplete, match="state=FILLING"):
            client.copied(0, 0, 5)
        with pytest.raises(SnapshotIncomplete, match="no such snapshot buffer"):
            client.open(9, 0)


def test_only_a_parity_service_can_seal_a_buffer_with_the_digest_that_it_computed(manager: ManagerProcess) -> None:
    with (
        manager.client() as client,
        manager.client("protector") as parity_service,
        client.arena(0, 0, NBYTES) as mapped,
    ):
        parity_service.list()  # the manager counts a connection only after it has answered the hello
        write(mapped, 4)
        client.copied(0, 0, 4)
        assert states(client) == {(0, 0): ("COPIED", 4)}, "the protector digests it, and nobody else"
        judged = mapped.buffer.judge()
        assert judged is not None
        memory, (fill, digest) = mapped.memory_number, judged
        assert isinstance(digest, bytes)
        assert not parity_service.seal(0, 0, memory, fill + 1, digest)
        assert parity_service.seal(0, 0, memory, fill, digest)
        assert not parity_service.seal(0, 0, memory, fill, bytes(16)), (
            "once: a second digest would hide what changed since"
        )
        assert states(client) == {(0, 0): ("SEALED", 4)}
        check(client, 0, 0, 4)
        assert client.stats()["digested_bytes"] == 0
        mapped.buffer.begin(5, PLAN, 0, ENTRIES, META)
        assert not parity_service.seal(0, 0, memory, fill + 1, digest)
        write(mapped, 5)
        assert parity_service.seal(0, 0, memory, fill + 2, digest)  # a digest of other bytes, which any reader detects
        with client.open(0, 0) as opened, pytest.raises(SnapshotCorrupt, match="data does not match its sealed digest"):
            opened.buffer.verify()
        write(mapped, 6)
        with pytest.raises(PeerLost):
            parity_service.seal(0, 0, memory, fill + 3, b"short")
        with pytest.raises(PeerLost):
            manager.client().seal(0, 0, memory, fill + 3, digest)
        assert states(client) == {(0, 0): ("COPIED", 6)}
        assert client.stats()["violations"] == 2


def test_a_digest_of_memory_that_was_replaced_meanwhile_seals_nothing(manager: ManagerProcess) -> None:
    with manager.client() as client, manager.client("protector") as parity_service, client.arena(0, 0, NBYTES) as small:
        write(small, 4)
        judged = small.buffer.judge()
        assert judged is not None
        with client.arena(0, 0, 4 * NBYTES) as bigger:
            write(bigger, 5)
            assert bigger.buffer.holds(judged[0]), "each memory counts its own fills"
            with pytest.raises(SnapshotIncomplete, match="replaced"):
                parity_service.seal(0, 0, small.memory_number, *judged)  # type: ignore[arg-type]
        check(client, 0, 0, 5)


def test_a_bigger_arena_replaces_a_smaller_one_and_readers_keep_what_they_opened(manager: ManagerProcess) -> None:
    with manager.client() as client:
        store(client, 0, 0, 4).close()
        with client.open(0, 0) as reader, client.arena(0, 0, 4 * NBYTES) as bigger:
            assert bigger.nbytes >= 4 * NBYTES
            assert states(client)[0, 0] == ("EMPTY", 0)
            reader.buffer.read(4)
            reader.buffer.verify()
        assert client.stats()["nbytes"] == bigger.nbytes
        with client.arena(0, 0, NBYTES) as same:
            assert same.nbytes == bigger.nbytes


def test_too_little_memory_gives_an_error_with_the_sizes_and_allocates_nothing(manager: ManagerProcess) -> None:
    with manager.client() as client:
        with pytest.raises(SnapshotError, match=r"not enough memory .*needed_bytes=1125899906842624") as caught:
            client.arena(0, 0, 1 << 50)
        assert caught.value.fields["available_bytes"] > 0
        assert client.stats()["nbytes"] == 0
        assert client.list() == ()
        store(client, 0, 0, 1).close()


# ---- a manager that dies --------------------------------------------------------------------------------


def test_ranks_offer_their_arenas_to_the_next_manager(manager: ManagerProcess) -> None:
    with manager.client() as client:
        old, new = store(client, 0, 0, 4), store(client, 0, 1, 5)
        check(client, 0, 1, 5)
        torn = client.arena(1, 0, NBYTES)
        torn.buffer.begin(5, PLAN, 0, ENTRIES, META)
        manager.kill()
        with pytest.raises(PeerLost):
            client.copied(0, 1, 5)
        with pytest.raises(PeerLost, match="closed"):
            client.list()
    manager.start()
    with manager.client() as client:
        assert client.list() == ()
        for slot, buffer, mapped in ((0, 0, old), (0, 1, new), (1, 0, torn)):
            assert client.adopt(slot, buffer, mapped)
            assert client.adopt(slot, buffer, mapped)
        assert client.stats()["adopted"] == 3
        check(client, 0, 0, 4)
        check(client, 0, 1, 5)
        assert states(client)[1, 0][0] == "FILLING"
        write(torn, 6)
        client.copied(1, 0, 6)
        check(client, 1, 0, 6)
        for mapped in (old, new, torn):
            mapped.close()


def test_an_older_step_never_replaces_a_newer_one(manager: ManagerProcess) -> None:
    with manager.client() as client, manager.client() as other:
        older = store(client, 0, 0, 4)
        newer = client.arena(0, 0, 2 * NBYTES)
        write(newer, 6)
        assert not other.adopt(0, 0, older)
        check(other, 0, 0, 6)
        blank = client.arena(0, 1, NBYTES)
        assert not other.adopt(0, 0, blank)
        assert client.adopt(0, 1, older), "nothing whole is there: an older step is better than none"
        check(other, 0, 1, 4)
        assert other.adopt(0, 1, newer)
        check(other, 0, 1, 6)


def _offer(fd: int) -> MappedBuffer:
    mapped = MappedBuffer(fd, JOB, slot=0, index=0)
    mapped.buffer.format()
    return mapped


def test_memory_that_is_not_a_valid_arena_is_not_adopted(manager: ManagerProcess, tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(bytes(8192))
    loose = memory_file("loose", 8192)
    with manager.client() as client:
        for fd in (os.open(path, os.O_RDWR), loose):
            with _offer(fd) as mapped, pytest.raises(SnapshotCorrupt, match="not sealed against shrinking"):
                client.adopt(0, 0, mapped)
        with MappedBuffer(create(8192), JOB, slot=0, index=0) as mapped:
            with pytest.raises(SnapshotCorrupt, match="not a snapshot buffer"):
                client.adopt(0, 0, mapped)
            ArenaBuffer(memoryview(mapped.buffer._bytes), "another job").format()
            with pytest.raises(SnapshotCorrupt, match="another job"):
                client.adopt(0, 0, mapped)
        closed = _offer(create(8192))
        closed.close()
        with pytest.raises(SnapshotError, match="closed snapshot buffer"):
            client.adopt(0, 0, closed)
        assert client.list() == ()


@pytest.mark.parametrize("offset", [48, 56, 64, 72])
def test_hostile_lengths_are_refused_by_the_manager_and_by_the_reader(manager: ManagerProcess, offset: int) -> None:
    hostile = struct.pack("<Q", 2**64 - 4096)
    with manager.client() as client:
        mapped = client.arena(0, 0, NBYTES)
        write(mapped, 4)
        mapped.buffer._bytes[offset : offset + 8] = hostile
        client.copied(0, 0, 4)
        with pytest.raises(SnapshotCorrupt, match="marked corrupt"):
            client.open(0, 0)
        with _offer(create(NBYTES)) as offered:
            write(offered, 9)
            offered.buffer._bytes[offset : offset + 8] = hostile
            with pytest.raises(SnapshotCorrupt, match="is outside the snapshot buffer"):
                client.adopt(0, 0, offered)
        store(client, 0, 0, 5).close()
        check(client, 0, 0, 5)


# ---- shutdown -------------------------------------------------------------------------------------------


@pytest.fixture
def short(tmp_path: Path) -> Iterator[Callable[[float], ManagerProcess]]:
    """Start managers that have files to clean up."""
    started: list[ManagerProcess] = []

    def start(ttl_s: float) -> ManagerProcess:
        directory, file, keep = tmp_path / "run", tmp_path / "registry.json", tmp_path / "keep"
        (directory / "inner").mkdir(parents=True)
        (directory / "inner" / "log").write_text("x")
        keep.mkdir()
        (directory / "link").symlink_to(keep)
        file.write_text("{}")
        started.append(
            ManagerProcess(f"holdfast-test-{secrets.token_hex(8)}", ttl_s, [directory, file, tmp_path / "absent"])
        )
        started[-1].start()
        return started[-1]

    yield start
    for manager in started:
        manager.kill()


def left(tmp_path: Path) -> list[str]:
    return sorted(path.name for path in tmp_path.iterdir())


def test_without_a_lease_the_manager_exits_and_removes_the_given_paths(
    tmp_path: Path, short: Callable[[float], ManagerProcess]
) -> None:
    manager = short(2.0)
    # Hold a lease while the rank starts, which may take arbitrarily long.
    with manager.client("standby"), rank(manager, 0, "4") as process:
        admin = manager.client("admin")
        assert manager.process.poll() is None
        process.kill()
    assert manager.process.wait(DEADLINE_S) == 0
    assert left(tmp_path) == ["keep"]
    with pytest.raises(PeerLost):
        admin.list()


def test_a_lease_keeps_the_manager_beyond_its_ttl(short: Callable[[float], ManagerProcess]) -> None:
    manager = short(2.0)  # the TTL runs from the manager's start, before the test can connect
    with manager.client("standby"), pytest.raises(subprocess.TimeoutExpired):
        manager.process.wait(3.0)
    assert manager.process.wait(DEADLINE_S) == 0


@pytest.mark.parametrize("how", ["bye", "term"])
def test_a_goodbye_and_sigterm_end_it_at_once(
    tmp_path: Path, short: Callable[[float], ManagerProcess], how: str
) -> None:
    manager = short(60.0)
    with manager.client("agent") as agent, manager.client() as client, store(client, 0, 0, 4):
        if how == "bye":
            agent.bye()
        else:
            manager.process.terminate()
        assert manager.process.wait(DEADLINE_S) == 0
    assert left(tmp_path) == ["keep"]


def test_ctrl_c_and_a_hangup_do_not_end_it(manager: ManagerProcess) -> None:
    with manager.client() as client:
        for number in (signal.SIGINT, signal.SIGHUP):
            manager.process.send_signal(number)
        assert client.list() == ()
        assert os.getsid(manager.process.pid) == manager.process.pid


def test_a_second_manager_exits_with_3_and_touches_nothing(
    tmp_path: Path, short: Callable[[float], ManagerProcess]
) -> None:
    manager = short(60.0)
    second = manager.spawn(stderr=subprocess.PIPE)
    _, errors = second.communicate(timeout=DEADLINE_S)
    assert second.returncode == 3
    assert errors.decode() == f"holdfast: error: another snapshot manager is already using the socket {manager.name}\n"
    assert left(tmp_path) == ["keep", "registry.json", "run"]
    manager.client("agent").bye()
    assert manager.process.wait(DEADLINE_S) == 0


@pytest.mark.parametrize(("ttl_s", "name"), [(-1.0, "x"), (float("nan"), "x"), (1.0, "x" * 200)])
def test_bad_arguments_are_one_line_and_exit_2(ttl_s: float, name: str) -> None:
    process = ManagerProcess(name, ttl_s, []).spawn(stderr=subprocess.PIPE)
    _, errors = process.communicate(timeout=DEADLINE_S)
    assert process.returncode == 2
    assert errors.startswith(b"holdfast: error: ")
    assert errors.count(b"\n") == 1


# ---- unauthorized and malformed clients -----------------------------------------------------------------


def test_a_wrong_token_job_or_role_is_refused(manager: ManagerProcess) -> None:
    with pytest.raises(ConfigError, match="wrong job token"):
        manager.client(token="guess")
    with pytest.raises(ConfigError, match="wrong job token"):
        manager.client(token="\ud800")
    with pytest.raises(ConfigError, match="another job"):
        manager.client(job="job-2")
    with pytest.raises(ConfigError, match="unknown role"):
        manager.client("king")
    with manager.client() as client:
        wait_for(lambda: client.stats()["connections"] == {"rank": 1}, "no refused client is counted")


def test_only_an_agent_ends_the_job_and_only_ranks_have_arenas(manager: ManagerProcess) -> None:
    with pytest.raises(PeerLost):
        manager.client("rank").bye()
    with pytest.raises(PeerLost):
        manager.client("agent").arena(0, 0, NBYTES)
    with manager.client() as client:
        assert client.stats()["violations"] == 2


def frame(body: bytes) -> bytes:
    return struct.pack("!II", len(body), 0) + body


def raw(manager: ManagerProcess, *, hello: bool = True) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX)
    sock.settimeout(DEADLINE_S)
    sock.connect(f"\0{manager.name}")
    if hello:
        who = {"op": "hello", "role": "rank", "trainer": 0, "token": TOKEN, "job": JOB}
        sock.sendall(frame(json.dumps(who).encode()))
        assert Channel(sock, DEADLINE_S).receive()[0]["pid"] == manager.process.pid
    return sock


def ended(sock: socket.socket) -> bool:
    """Whether the other side closed."""
    try:
        while sock.recv(4096):
            pass
    except ConnectionResetError:
        pass
    sock.close()
    return True


BAD = [
    struct.pack("!II", LIMITS.header_bytes + 1, 0),
    struct.pack("!II", 0xFFFFFFFF, 0xFFFFFFFF) + b"x" * 100,
    struct.pack("!II", 13, PART_BYTES + 1) + b'{"op":"list"}x',
    frame(b"{"),
    frame(b"[]"),
    frame(b"{}"),
    frame(b"[" * 60_000),
    frame(b'{"op":"\\ud800"}'),
    frame(b'{"op":["list"]}'),
    frame(b'{"op":"watch","since":0,"wait_ms":60001}'),
    frame(b'{"op":"arena","slot":0,"index":4,"nbytes":1}'),
    frame(b'{"op":"arena","slot":0,"index":true,"nbytes":1}'),
    frame(b'{"op":"arena","slot":0,"index":0,"nbytes":1e99}'),
    frame(b'{"op":"copied","slot":-1,"index":0,"step":1}'),
    frame(b'{"op":"adopt","slot":0,"index":0}'),
    frame(b'{"op":"hello","role":"agent","token":"secret","job":"job-1","trainer":-2}'),
    frame(b'{"op":"open","slot":0,"index":0,"x":' + b"9" * 5000 + b"}"),
]


@pytest.mark.parametrize("number", range(len(BAD)))
def test_a_bad_message_ends_its_own_connection_only(manager: ManagerProcess, number: int) -> None:
    with manager.client() as bystander:
        for hello in (True, False):
            sock = raw(manager, hello=hello)
            sock.sendall(BAD[number])
            assert ended(sock)
        assert bystander.stats()["violations"] == 2


def test_random_bytes_never_crash_the_manager(manager: ManagerProcess) -> None:
    chance = random.Random(7)
    words = [
        b'{"x":1',
        b'"op":"list"',
        b'"slot":0',
        b"}",
        b"\x00",
        b"[",
        b"\xff",
        frame(b'{"op":"stats"}'),
    ]
    for _ in range(60):
        sock = raw(manager, hello=chance.random() < 0.8)
        body = b"".join(chance.choices(words, k=chance.randrange(1, 12)))
        with contextlib.suppress(OSError):
            sock.sendall(frame(body) if chance.random() < 0.7 else body)
        sock.close()
    with manager.client() as client:
        assert client.list() == ()


def test_unexpected_descriptors_are_closed(manager: ManagerProcess) -> None:
    with manager.client() as client:
        before = manager.fds(client)
        for count in (1, 4, 5, 50):
            sock = raw(manager)
            with contextlib.suppress(OSError):
                socket.send_fds(sock, [frame(b'{"op":"list"}')], [sock.fileno()] * count)
                socket.send_fds(sock, [frame(b'{"op":"nonsense"}')], [sock.fileno()] * count)
            ended(sock)
        assert manager.fds(client) <= before, "an earlier connection may have ended meanwhile"


def test_a_client_that_does_not_read_its_answers_is_cut_off(manager: ManagerProcess) -> None:
    sock = raw(manager)
    sock.setblocking(False)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    with manager.client() as client:
        request, data = frame(b'{"op":"stats"}'), memoryview(b"")

        def cut() -> bool:
            nonlocal data
            for _ in range(1000):
                data = data or memoryview(request)
                try:
                    data = data[sock.send(data) :]
                except BlockingIOError:
                    break
                except OSError:
                    return True
            return False

        wait_for(cut, "the silent client is cut off")
        assert client.stats()["connections"] == {"rank": 1}
    sock.close()


# ---- nothing leaks, nothing hangs -----------------------------------------------------------------------


def test_descriptors_stay_flat_over_200_openings(manager: ManagerProcess) -> None:
    with manager.client() as client, store(client, 0, 0, 4):
        check(client, 0, 0, 4)
        ours, theirs = len(os.listdir("/proc/self/fd")), manager.fds(client)
        for number in range(200):
            client.open(0, 0).close()
            client.arena(0, 0, NBYTES).close()
            if number % 10 == 0:
                manager.client().close()
        assert len(os.listdir("/proc/self/fd")) <= ours, "an earlier test's descriptor may have been collected"
        assert manager.fds(client) == theirs


def test_arenas_that_grow_leave_no_descriptor_behind(manager: ManagerProcess) -> None:
    with manager.client() as client:
        store(client, 0, 0, 1).close()
        check(client, 0, 0, 1)
        assert not client.corrupt(0, 0, 1)
        theirs = manager.fds(client)
        for _ in range(10):
            client.arena(0, 0, client.list()[0].nbytes + 1).close()
        assert manager.fds(client) == theirs
        assert client.stats()["created"] == 11


def stop(manager: ManagerProcess) -> None:
    """Stop the process. All of its threads are suspended when this returns."""
    manager.process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, manager.process.pid, os.WSTOPPED | os.WNOWAIT)


def test_a_call_ends_by_its_deadline_although_the_manager_is_stopped(manager: ManagerProcess) -> None:
    client = manager.client()
    client._quick_s = 0.3
    stop(manager)
    try:
        with pytest.raises(PeerLost, match="no answer in time"):
            client.list()
        with pytest.raises(PeerLost, match="no answer in time"):
            manager.client(timeout_s=0.3)
    finally:
        manager.process.send_signal(signal.SIGCONT)
    with pytest.raises(PeerLost, match="closed"):
        client.list()
    manager.client().close()


def test_a_call_that_takes_work_may_take_longer_than_one_that_does_not(manager: ManagerProcess) -> None:
    with manager.client() as client:
        client._quick_s = 0.2
        stop(manager)
        timer = threading.Timer(0.5, manager.process.send_signal, [signal.SIGCONT])
        timer.start()
        with pytest.raises(SnapshotIncomplete, match="no such snapshot buffer"):
            client.open(0, 0)
        timer.join(DEADLINE_S)


def test_closing_wakes_a_call_in_another_thread(manager: ManagerProcess) -> None:
    client = manager.client()
    stop(manager)
    caught: list[BaseException] = []

    def call() -> None:
        try:
            client.open(0, 0)
        except PeerLost as error:
            caught.append(error)

    thread = threading.Thread(target=call)
    try:
        thread.start()
        wait_for(client._lock.locked, "the call is under way")
        client.close()
        thread.join(DEADLINE_S)
    finally:
        manager.process.send_signal(signal.SIGCONT)
    assert len(caught) == 1


def test_calls_from_many_threads_get_their_own_answers(manager: ManagerProcess) -> None:
    with manager.client() as client:
        for slot in range(4):
            store(client, slot, 0, slot).close()
        failures: list[BaseException] = []

        def work(slot: int) -> None:
            try:
                for _ in range(25):
                    check(client, slot, 0, slot)
            except BaseException as error:
                failures.append(error)

        threads = [threading.Thread(target=work, args=(slot,)) for slot in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(DEADLINE_S)
        assert failures == []


def test_the_list_is_complete_for_a_host_with_many_ranks(manager: ManagerProcess) -> None:
    with manager.client() as client:
        for slot in range(64):
            for buffer in (0, 1):
                client.arena(slot, buffer, 8192).close()
        buffers = client.list()
    assert [(h.slot, h.index) for h in buffers] == [(slot, buffer) for slot in range(64) for buffer in (0, 1)]
    assert buffers[0] == BufferInfo(slot=0, index=0, step=0, state=BufferState.EMPTY.name, nbytes=8192)
    assert len(json.dumps([[h.slot, h.index] for h in buffers])) < LIMITS.header_bytes


def test_the_manager_needs_no_torch_and_no_numpy() -> None:
    code = "import sys, holdfast.ckpt.memory.manager, holdfast.ckpt.memory.client; print(*sys.modules)"
    environment = {**os.environ, "PYTHONSAFEPATH": "1"}
    found = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, env=environment)
    assert not {"torch", "numpy", "grpc", "google.protobuf", "safetensors"} & set(found.stdout.split())
