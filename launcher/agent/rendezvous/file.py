"""Rendezvous through --rdzv-file, in which all hosts run the same command and none is special.

    state of the file   what this host does
    missing or stale    starts a round: opens a lobby, and assigns node ranks once enough hosts are in it
    gathering           waits in that lobby; a host that leaves meanwhile is not counted
    running             joins the leader as a spare (spare.py)
    another job's       exits, once a write shows that the other job is alive
    ended               exits with the job's code if it has the same --rdzv-id, since it was still queued at the end

Hosts with a node rank then go through torchrun's static rendezvous. After that, the leader's host keeps the file up to
date. A round is stale when all its liveness ports refuse connections, or when the file has not changed for several host
leases. file_format.py reads and writes the file.
"""

import contextlib
import errno
import hmac
import json
import secrets
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

from holdfast.ckpt.ipc.sockets import listen, readable
from holdfast.proto.errors import ConfigError, JobFailed, PeerLost, TryAgain, refusal_for
from holdfast.proto.log import job_log
from holdfast.proto.net.address import join, split

from ...coordinator_client import ControlClient
from ...options import JobOptions
from ..control.liveness_port import accepts, refuses
from ..run_context import RunningHost
from .admission import Admission, OtherJob
from .bootstrap import CONNECT_S, Bootstrap, own_address
from .file_format import RendezvousFile, Round

POLL_S: Final = 0.1
BEAT_S: Final = 2.0
UNREACHABLE_S: Final = 60.0
"""A host gives up on an address that a live job has kept in the file for this long."""
STALE_LEASES: Final = 5
"""If another coordinator can take over, it does so long before this many leases have passed."""


@dataclass(frozen=True, slots=True)
class NodeRank:
    """A host's place in torchrun's static rendezvous."""

    rank: int
    hosts: int
    endpoint: str
    run_id: str
    """The first host's run id. To the scheduler, the other hosts may be separate jobs."""


class FileRendezvous:
    """One host's side of the rendezvous."""

    def __init__(
        self, path: Path, run_id: str, options: JobOptions, admission: Admission, host: Callable[[], RunningHost | None]
    ) -> None:
        """`run_id` is shared by all starts of one job and by no other job. It is empty if there is no such name."""
        self._file = RendezvousFile(path)
        self._run_id = run_id
        self._options = options
        self._admission = admission
        self._host = host
        self._foreign: Round | None = None  # the last state of a round to which this host is not admitted
        self._unreachable = ("", 0.0)  # an address in the file, and since when it has not answered
        self._deadline = time.monotonic() + options.host_wait_s
        self._seen: tuple[Round | None, float] = (None, 0.0)
        self._round: Round | None = None  # the round that this host is part of
        self._is_writer = False  # this host updates the file for that round
        self._store: Any = None
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._keep_current, name="holdfast-rendezvous", daemon=True)

    def meet(self, least: int, most: int, last_call_s: float, *, spare: bool) -> NodeRank | Bootstrap | int:
        """Return a place in a starting job, the running job, or the exit code of a job that has ended.

        A job starts when it has `most` hosts, or `last_call_s` after it had `least`. A `spare` takes no place.

        Raises:
            ConfigError: The file cannot be used, or its job has another secret.
            TryAgain: --host-wait has passed, or another job is using the file.
        """
        try:
            self._file.path.parent.mkdir(parents=True, exist_ok=True)
            first = self._read()
            while True:
                found = self._read()
                if found is not None and found.exit_code is not None and found.run_id == self._run_id != "":
                    return found.exit_code
                met: NodeRank | Bootstrap | None = None
                if found is None or self._is_stale(found):
                    met = None if spare else self._begin(found, least, most, last_call_s)
                elif met := self._enter(found, spare=spare):
                    self._round = found
                elif self._read() == first:  # Its job may be dead, and --host-wait must not end before that is known.
                    self._deadline = time.monotonic() + self._options.host_wait_s
                    self._closed.wait(POLL_S)
                    continue
                if met is not None:
                    self._thread.start()
                    return met
                self._check_time("no job that this host can join")
                self._closed.wait(POLL_S)
        except OSError as error:
            reason = f"--rdzv-file {self._file.path} cannot be used: {error.strerror or error}"
            raise refusal_for(error, reason) from None

    def tie_folder(self) -> Path:
        """The folder of the tie-break log of the round that this host has met."""
        assert self._round is not None
        return self._file.tie_folder(self._round)

    def close(self, exit_code: int | None, *, finished: bool = False) -> None:
        """Leave. Pass `exit_code` if the entire job ends, and `finished` if all its ranks exited with 0."""
        self._closed.set()
        if self._thread.ident is not None:
            self._thread.join()
        # Only the leader's host can be sure that the job has failed. Another host may merely be cut off.
        if self._round is not None and exit_code is not None and (self._is_writer or finished):
            self._write(Round(name=self._round.name, run_id=self._round.run_id, exit_code=exit_code))
            self._file.remove_ties(self._round)

    # ---- joining--------------------------------------------------------------------------------------

    def _read(self) -> Round | None:
        try:
            found = self._timed_read()
        except OSError as error:
            if error.errno != errno.ESTALE:  # NFS: the file was replaced during the read
                raise
            return self._seen[0]
        if found != self._seen[0]:
            self._seen = found, time.monotonic()
        return found

    def _timed_read(self) -> Round | None:
        """While the storage pauses, the leader cannot write either. That time counts towards no timeout."""
        began = time.monotonic()
        try:
            return self._file.read()
        finally:
            if (took_s := time.monotonic() - began) > BEAT_S:
                self._seen = self._seen[0], self._seen[1] + took_s
                self._unreachable = self._unreachable[0], self._unreachable[1] + took_s
                self._deadline += took_s

    def _is_stale(self, found: Round) -> bool:
        silent = time.monotonic() - self._seen[1] > STALE_LEASES * self._options.host_lease_s
        if found.is_damaged:
            return silent
        # The lobby closes once the file names the next port, so refusals count only if the file is still unchanged.
        return silent or (all(refuses(door, CONNECT_S / 4) for door in found.doors) and self._read() == found)

    def _check_time(self, what: str) -> None:
        if time.monotonic() > self._deadline:
            raise TryAgain(f"--rdzv-file {self._file.path}: {what} after {self._options.host_wait_s:g} s (--host-wait)")

    def _check_reachable(self, address: str, error: Exception) -> None:
        if self._unreachable[0] != address:
            self._unreachable = address, time.monotonic()
        if self._seen[1] - self._unreachable[1] > UNREACHABLE_S:
            raise TryAgain(
                f"this host cannot join: the job keeps {self._file.path} up to date, but has not answered at {address} "
                f"for {UNREACHABLE_S:g} s ({error}); check the network between the hosts, and --local-addr"
            )

    def _enter(self, found: Round, *, spare: bool) -> NodeRank | Bootstrap | None:
        """Join or queue for a round that is not stale. Returns None if this host should read the file again."""
        try:
            if found.bootstrap:
                return self._join(Bootstrap.decoded(found.bootstrap, self._admission))
            self._admission.check_notice(found.notice)
        except ConfigError as error:
            before, self._foreign = self._foreign, found
            if before is None or before.name != found.name or before == found:
                return None  # the other job may be dead, and then its round becomes stale
            if isinstance(error, OtherJob):  # it may be this job's predecessor, which a scheduler is still stopping
                raise TryAgain(error.message) from None
            raise
        return None if spare else self._queue(found)

    def _join(self, bootstrap: Bootstrap) -> Bootstrap | None:
        try:
            with ControlClient(bootstrap.coordinator, bootstrap.token) as client:
                if not client.status(CONNECT_S).get("standby"):
                    return bootstrap
        except PeerLost as error:
            self._check_reachable(bootstrap.coordinator, error)
        return None  # another coordinator is about to take over, or the round is about to become stale

    def _queue(self, found: Round) -> NodeRank | None:
        """Wait in the round's lobby. Returns None if it closes without a place for this host."""
        if not found.lobby:
            return None
        try:
            line = socket.create_connection(split(found.lobby), CONNECT_S)
        except (OSError, ValueError) as error:
            self._check_reachable(found.lobby, error)
            return None
        with contextlib.suppress(OSError, ValueError), line:
            line.sendall(found.name.encode())
            while not readable(line, BEAT_S):
                self._check_time("too few hosts")
                now = self._read()
                if now is None or now.name != found.name or self._is_stale(now):
                    return None
            with line.makefile("rb") as answer:
                return NodeRank(**json.loads(answer.readline()))
        return None

    def _begin(self, stale: Round | None, least: int, most: int, last_call_s: float) -> NodeRank | None:
        """Gather the hosts of a new round. Returns None if another host does so instead."""
        from torch.distributed import TCPStore

        address = own_address(self._options.local_address, "")
        listener, where = listen(address, backlog=socket.SOMAXCONN)
        notice = self._admission.notice()
        new = Round(name=secrets.token_hex(16), run_id=self._run_id, notice=notice, lobby=where, doors=[where])
        with contextlib.closing(Lobby(listener, new.name)) as lobby:
            if not self._file.begin(new, stale):
                return None
            if stale is not None and stale.bootstrap:
                new = self._await_end(stale, new)
            if not self._gather(lobby, new, least, most, last_call_s):
                return None
            # torch's rendezvous shares this server, so the port is never released in between.
            self._store = TCPStore(address, 0, is_master=True, wait_for_workers=False, multi_tenant=True)
            seat = NodeRank(
                0, min(most, 1 + len(lobby.waiting)), join(address, self._store.port), self._run_id or "none"
            )
            self._round, self._is_writer = replace(new, lobby="", doors=[seat.endpoint]), True
            self._file.tie_folder(new).mkdir(0o700)
            self._file.write(self._round)
            lobby.seat(seat)
        return seat

    def _await_end(self, stale: Round, new: Round) -> Round:
        """Wait for the hosts that have outlived their job, such as a spare. They hold its checkpoint folder.

        Such a host exits once it sees the new round. Returns that round with its latest beat.
        """
        until = time.monotonic() + STALE_LEASES * self._options.host_lease_s
        for door in stale.doors:
            while time.monotonic() < until and accepts(door, CONNECT_S / 4) and not self._closed.wait(BEAT_S / 4):
                new = replace(new, beat=new.beat + 1)
                self._file.write(new)
        if new.beat:  # A host closes its port just before it tells its saver to end.
            self._closed.wait(BEAT_S)
        return new

    def _gather(self, lobby: Lobby, new: Round, least: int, most: int, last_call_s: float) -> bool:
        """Wait for enough hosts. Returns False if the others took this host for dead and started another round."""
        beat_at = too_few_at = time.monotonic()
        logged = 0
        while (count := 1 + lobby.count(POLL_S)) < most:
            now = time.monotonic()
            if count < least:
                too_few_at = now
                self._check_time(f"only {count} of {least} hosts")
            elif now - too_few_at > last_call_s:
                break
            if now - beat_at > BEAT_S:
                if count != logged:
                    job_log.info(f"{count} of {most} hosts have arrived ({self._file.path})")
                new, beat_at, logged = replace(new, beat=new.beat + 1), now, count
                self._file.write(new)
                if (self._read() or new).name != new.name:
                    return False
        return True

    # ---- while the job runs ---------------------------------------------------------------------------

    def _keep_current(self) -> None:
        assert self._round is not None
        written_at, writable = 0.0, True
        while not self._closed.wait(POLL_S):
            current, host = self._round, self._host()
            if host is not None and host.is_cut_off() and self._file.is_replaced(current):
                host.end(TryAgain("no coordinator answers, and other hosts are restarting the job from disk"))
            if host is not None and host.is_cut_off() and (code := self._exit_code(current)) is not None:
                self._round = None  # the job has ended without this host, which must not rewrite its result
                host.end(JobFailed(f"the job ended with exit code {code} without this host") if code else None)
                return
            leading = host.leading() if host is not None else None
            if leading is not None:
                current = replace(current, lobby="", bootstrap=leading[0].encoded(self._admission), doors=leading[1])
            self._is_writer = leading is not None or (self._is_writer and not current.bootstrap)
            if self._is_writer and (current != self._round or time.monotonic() - written_at > BEAT_S):
                self._round, written_at = replace(current, beat=current.beat + 1), time.monotonic()
                writable = self._write(self._round, quiet=not writable)

    def _exit_code(self, current: Round) -> int | None:
        """The exit code of that round, if the file shows that it has ended."""
        with contextlib.suppress(OSError, ConfigError):
            found = self._read()
            if found is not None and found.name == current.name:
                return found.exit_code
        return None

    def _write(self, current: Round, *, quiet: bool = False) -> bool:
        try:
            self._file.write(current)
        except OSError as error:
            if not quiet:
                job_log.warning(
                    f"--rdzv-file {self._file.path} cannot be written: {error.strerror}; new hosts may miss the job"
                )
            return False
        return True


class Lobby:
    """The hosts waiting for a place, one connection each. Each sends the round's name to prove it can read the file."""

    def __init__(self, listener: socket.socket, password: str) -> None:
        self.waiting: list[socket.socket] = []
        self._unknown: list[socket.socket] = []
        self._listener = listener
        self._password = password.encode()

    def count(self, wait_s: float) -> int:
        """The number of waiting hosts, after waiting at most `wait_s` for another one."""
        while readable(self._listener, wait_s):
            line, wait_s = self._listener.accept()[0], 0.0
            line.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)  # detects a host that loses power
            for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT):
                line.setsockopt(socket.IPPROTO_TCP, option, 2)
            self._unknown.append(line)
        for line in list(filter(readable, self._unknown)):
            self._unknown.remove(line)
            with contextlib.suppress(OSError):
                if hmac.compare_digest(line.recv(256), self._password):
                    self.waiting.append(line)
                    continue
            line.close()
        for line in list(filter(readable, self.waiting)):  # they send nothing more, so readable means closed
            self.waiting.remove(line)
            line.close()
        return len(self.waiting)

    def seat(self, first: NodeRank) -> None:
        """Assign the node ranks after `first` to the hosts that have waited longest."""
        for rank, line in zip(range(1, first.hosts), self.waiting, strict=False):
            with contextlib.suppress(OSError):  # torch's rendezvous reports the missing host
                line.sendall(json.dumps(asdict(replace(first, rank=rank))).encode() + b"\n")

    def close(self) -> None:
        """Close all connections. Hosts without a place then read the file again."""
        for one in (self._listener, *self._unknown, *self.waiting):
            one.close()
