"""A rank's connections to its agent and to the coordinator.

    agent socket        ◀──▶ monitor thread: sends heartbeats; on end of file the agent is gone and the rank exits
    coordinator stream  ◀──▶ session thread: Fence ─▶ abort the group;  Form, Addresses ─▶ main thread
    main thread              await_fence() ▶ join() ▶ restored() ▶ ... ▶ goodbye()

The session thread never touches training state: it only aborts the group and records orders for the main thread. Losing
the coordinator does not interrupt training, and the stream is reopened at the address that the agent sends. protocol.py
decides what is sent and how orders are handled.
"""

import contextlib
import json
import mmap
import os
import socket
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Protocol

import grpc

from holdfast.ckpt.ipc.sockets import readable
from holdfast.proto import exit_lock
from holdfast.proto.errors import ConfigError, Fenced, PeerLost
from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.gen import control_pb2_grpc
from holdfast.proto.lease import PAGE_BYTES, LeasePage, Word
from holdfast.proto.messages.rank import (
    Addresses,
    Committed,
    Fence,
    Form,
    Goodbye,
    Hello,
    Join,
    PlannedEnd,
    RankMessage,
    RankOrder,
    Ready,
    RestartPolicy,
    Restored,
    RetentionDecision,
)
from holdfast.proto.net.channel import LEADER_HEADER, VIA, Outbox
from holdfast.proto.net.codec import body_of, envelope
from holdfast.proto.net.tls.channels import call_metadata, open_channel, refusal_in, replies

from .config import Identity
from .hang_probe import offer_stack
from .heartbeat import Lease
from .protocol import RankProtocol

COORDINATOR_DEADLINE_S = 600.0
"""Longest wait for the coordinator's answer. Other ranks may be running slow user code meanwhile."""


class Connections(Protocol):
    """A Trainer's connections to the other ranks of one generation. The session thread calls these methods."""

    def abort(self, fenced: Fenced) -> None:
        """Make all waits raise this error."""

    def deliver(self, generation: int, addresses: Mapping[int, bytes]) -> None:
        """Accept the addresses of other ranks."""


class AgentLink:
    """The socket to the host's agent. It provides the lease page and coordinator address, and closes with the agent."""

    def __init__(self, identity: Identity) -> None:
        """Connect and send hello. Exits the process with at most one line of output if the agent does not answer."""
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        data, fds = b"", list[int]()
        with contextlib.suppress(OSError):
            self._socket.connect("\0" + identity.agent)
            self._socket.settimeout(COORDINATOR_DEADLINE_S)  # the wait ends at once if the agent is gone
            hello = {"rank": identity.rank, "incarnation": identity.incarnation, "own_loop": identity.own_loop}
            self.send({"hello": hello})
            data, fds, _, _ = socket.recv_fds(self._socket, 65536, 1)
        if not fds or not data:
            # This is not a script error: a job can end, or a rank be replaced, while the rank is still starting.
            raise SystemExit(f"[holdfast] rank {identity.rank} is exiting: its agent is gone or has replaced it")
        self._buffer = data
        self._mapped = mmap.mmap(fds[0], PAGE_BYTES)
        self.page = LeasePage(memoryview(self._mapped), fds[0])
        self.page.set(Word.STACK_SIGNAL, offer_stack(fds[0]))
        line, _, self._buffer = self._buffer.partition(b"\n")
        self.coordinator: str = json.loads(line)["welcome"]["coordinator"]

    def send(self, message: dict[str, object]) -> None:
        """Send a message to the agent. Exits the process if the agent is gone."""
        try:
            self._socket.sendall(json.dumps(message).encode() + b"\n")
        except ConnectionError:
            os._exit(1)  # as listen() would a moment later

    def listen(self, lease: Lease, on_coordinator: Any) -> None:
        """Send heartbeats, follow the coordinator's address, and exit the process when the agent is gone."""
        exit_lock.hold(self._mapped)
        while True:
            lease.beat()
            try:
                if not readable(self._socket, self.page.pause_s):  # A timeout on the socket would also limit send().
                    continue
                data = self._socket.recv(65536)
            except TimeoutError:
                continue
            except OSError:
                data = b""
            if not data:
                os._exit(1)  # the agent was killed, and an orphaned rank must not keep training
            self._buffer += data
            while b"\n" in self._buffer:
                line, _, self._buffer = self._buffer.partition(b"\n")
                message = json.loads(line)
                if "coordinator" in message:
                    on_coordinator(message["coordinator"])


class Member:
    """A rank's membership in the job. Runs the monitor and session threads."""

    def __init__(self, identity: Identity, link: AgentLink, lease: Lease) -> None:
        self.identity = identity
        self.agent = link
        self._lock = threading.Condition()
        self._address = link.coordinator
        who = (identity.rank, identity.incarnation, os.getpid(), identity.host, identity.world_size)
        policy = RestartPolicy.RESTART_ALL if identity.own_loop else RestartPolicy.REPLACE_ONE
        self._protocol = RankProtocol(Hello(*who, policy=policy))
        self._outbox = Outbox()
        self._group: Connections | None = None
        self._refused = ""
        self._call: Any = None
        self._lease = lease
        self.interrupt: Callable[[], None] = lambda: None
        self.on_retention: Callable[[RetentionDecision], None] = lambda keep: None
        self.on_replaced: Callable[[], object] = lambda: None
        """Called when a generation of which this rank was a member has ended. It must not block."""
        for target in (lambda: link.listen(lease, self._moved), self._session):
            threading.Thread(target=target, name="holdfast-member", daemon=True).start()

    # ---- main thread --------------------------------------------------------------------------------

    def check(self) -> None:
        """Raise Fenced if the current generation is over."""
        self._protocol.check()

    def next_trainer(self, number: int) -> int:
        """Announce the script's next trainer, and return the generation in which it starts."""
        self.agent.send({"trainer": number})
        return self._protocol.current

    @property
    def reason(self) -> str:
        """The reason why the newest generation started."""
        return self._protocol.reason

    def await_fence(self, newer_than: int) -> int:
        """Wait for the order to join a generation newer than `newer_than`, and return its number."""
        with self._lock:
            if not newer_than and not self._protocol.target:
                self.send(Ready())
            self._wait(lambda: self._protocol.target > newer_than, "the coordinator's next generation")
            return self._protocol.target

    def join(self, join: Join) -> Form:
        """Join a generation and wait until it has formed. Raises Fenced if a newer one supersedes it.

        Another rank's setup may take any time. The coordinator's hang detector sets the deadline.
        """
        with self._lock:
            self.send(join)
            form: Form = self._wait(lambda: self._protocol.formed(join.generation), "the other ranks", None)
        return form

    def attach(self, group: Connections) -> None:
        """Set the group to abort when the generation ends."""
        with self._lock:
            self._group = group

    def restored(self, restored: Restored) -> None:
        """Report that the state of the resume step has been restored."""
        self.send(replace(restored, restored_ns=time.monotonic_ns()))

    def committed(self, committed: Committed) -> None:
        """Report a committed step. Never blocks."""
        if committed.first and not self.identity.own_loop:
            with self._lock:  # so that it cannot overtake the report of a later fence
                self.agent.send({"rejoining": self.fenced})
        self.send(replace(committed, committed_ns=time.monotonic_ns()))

    @property
    def fenced(self) -> bool:
        """Whether this rank has been a member of a generation, and that generation is over (any thread)."""
        return self._protocol.target > self._protocol.current > 0

    def fenced_soon(self, patience_s: float) -> bool:
        """Whether the generation is over or ends within `patience_s` (any thread)."""
        with self._lock:
            return self._lock.wait_for(lambda: self._protocol.target > self._protocol.current, patience_s)

    def goodbye(self, step: int, ledger: int = 0) -> None:
        """Leave the job. The state after `step` is fully snapshotted."""
        self.send(Goodbye(self._protocol.current, step, ledger))
        self.agent.send({"done": True})

    def send(self, message: RankMessage) -> None:
        """Send a message to the coordinator (any thread). Never blocks."""
        with self._lock:
            self._protocol.send(message)
            self._outbox.put(message)

    def _wait(self, ready: Callable[[], Any], what: str, deadline_s: float | None = COORDINATOR_DEADLINE_S) -> Any:
        """Wait until `ready` returns a true value, and return it."""
        found = self._lock.wait_for(lambda: self._refused or ready(), deadline_s)
        if self._refused:
            raise ConfigError(self._refused, rank=self.identity.rank)
        if not found:
            raise PeerLost(f"no answer while waiting for {what}", deadline_s=deadline_s)
        return found

    # ---- session thread -----------------------------------------------------------------------------

    def _moved(self, address: str) -> None:
        with self._lock:
            call = self._call if address != self._address else None
            self._address = address
            self._lock.notify_all()
        if call is not None:
            call.cancel()  # the previous leader may be unreachable, and its stream would stay silent forever

    def _session(self) -> None:
        """Maintain a stream to the current coordinator."""
        failed = ""
        while not self._refused:
            with self._lock:
                # After a failure, wait briefly for a new address from the agent. The address may also stay the same.
                self._lock.wait_for(lambda: self._address != failed, timeout=0.25)  # noqa: B023
                address = self._address
            try:
                self._stream(address)
            except grpc.RpcError as error:
                if refusal := refusal_in(error):
                    with self._lock:
                        self._refused = f"the coordinator refused this rank: {refusal}"
                        self._lock.notify_all()
            failed = address

    def _stream(self, address: str) -> None:
        nearest, _, leader = address.partition(VIA)
        metadata = [*call_metadata(self.identity.token), *([(LEADER_HEADER, leader)] if leader else [])]
        with open_channel(nearest, self.identity.token) as channel:
            with self._lock:
                if address != self._address:
                    return  # the address has changed, and nothing would cancel this stream
                outbox = self._outbox = Outbox(self._protocol.opened(self._outbox.unsent()))
                orders = self._call = control_pb2_grpc.ControlStub(channel).RankSession(
                    map(partial(envelope, pb.RankMessage), outbox),
                    metadata=metadata,
                )
            try:
                for order in replies(orders):
                    self._on_order(body_of(RankOrder, order))
            finally:
                outbox.end()

    def _on_order(self, order: RankOrder) -> None:
        with self._lock:
            news, group = self._protocol.on_order(order), self._group
            self._lock.notify_all()
        match news:
            case Fence(generation, reason):
                if self.fenced and not self.identity.own_loop:
                    self.agent.send({"rejoining": True})  # An abort that is stuck ends the process.
                self.interrupt()
                if self.fenced:
                    self.on_replaced()
                if group is not None:
                    group.abort(Fenced(generation, reason))
            case Addresses(generation, values) if group is not None:
                group.deliver(generation, values)
            case RetentionDecision():
                self.on_retention(news)
            case PlannedEnd():
                self._lease.on_planned_end()
