"""A rank's membership of the job: its agent, its coordinator session, and the group to wake.

    agent socket (lifeline) ◀──▶ lifeline thread: beats, EOF = the agent is gone = this process ends
    coordinator stream      ◀──▶ session thread:  Fence ─▶ abort the group;  Form, Addresses ─▶ main thread
    main thread                  await_fence() ▶ join() ▶ restored() ▶ ... ▶ goodbye()

The session thread never touches training state: it aborts the group and leaves notes. A lost coordinator
costs nothing: training goes on, and the stream is opened again at the address that the agent tells. Not here: what
is said on it, and what follows from an order (rank_protocol.py).
"""

from __future__ import annotations

import contextlib
import json
import mmap
import os
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import grpc

from holdfast.proto.channel import CHANNEL, LEADER_HEADER, TOKEN_HEADER, VIA, Outbox
from holdfast.proto.codec import body_of, envelope
from holdfast.proto.errors import ConfigError, Fenced, PeerLost
from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.gen import control_pb2_grpc
from holdfast.proto.lease import PAGE_BYTES, LeasePage, Word
from holdfast.proto.messages import (
    Addresses,
    Committed,
    Fence,
    Form,
    Goodbye,
    Hello,
    Join,
    Keep,
    RankMessage,
    RankOrder,
    Ready,
    Restored,
    Suspect,
)

from ..comm.group import Group
from .config import Identity
from .hang_probe import offer_stack
from .heartbeat import Lease
from .protocol import RankProtocol

BEAT_S = 0.1
COORDINATOR_DEADLINE_S = 600.0
"""Longest wait for the coordinator's answer; other ranks may be in long user code meanwhile."""


class AgentLink:
    """The socket to the host's agent: lease page, coordinator address, and the sign that the agent lives."""

    def __init__(self, identity: Identity) -> None:
        """Say hello. Ends this process, with one line at most, if its agent does not answer."""
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        data, fds = b"", list[int]()
        with contextlib.suppress(OSError):
            self._socket.connect("\0" + identity.agent)
            self._socket.settimeout(COORDINATOR_DEADLINE_S)  # an agent that is gone ends this at once
            self.say({"hello": {"rank": identity.rank, "incarnation": identity.incarnation, "pid": os.getpid()}})
            data, fds, _, _ = socket.recv_fds(self._socket, 65536, 1)
        if not fds or not data:
            # No error of the script: jobs end, and ranks are replaced, while others still start.
            raise SystemExit(
                f"[holdfast] rank {identity.rank} ends: the agent that started it is gone, or has replaced it"
            )
        self._buffer = data
        self._mapped = mmap.mmap(fds[0], PAGE_BYTES)
        self.page = LeasePage(memoryview(self._mapped))
        self.page.set(Word.STACK_SIGNAL, offer_stack(fds[0]))
        line, _, self._buffer = self._buffer.partition(b"\n")
        self.coordinator: str = json.loads(line)["welcome"]["coordinator"]
        if identity.together:
            self.say({"together": True})

    def say(self, message: dict[str, object]) -> None:
        """Tell the agent; ends this process if that is gone."""
        try:
            self._socket.sendall(json.dumps(message).encode() + b"\n")
        except ConnectionError:
            os._exit(1)  # as in listen, which may see it a moment later

    def listen(self, lease: Lease, on_coordinator: Any, on_stall: Callable[[], None]) -> None:
        """Beat, follow the coordinator's address, and end this process when the agent is gone."""
        self._socket.settimeout(BEAT_S)
        while True:
            lease.beat()
            try:
                data = self._socket.recv(65536)
            except TimeoutError:
                continue
            except OSError:
                data = b""
            if not data:
                os._exit(1)  # orphans do not train: the agent was killed, so is its job
            self._buffer += data
            while b"\n" in self._buffer:
                line, _, self._buffer = self._buffer.partition(b"\n")
                message = json.loads(line)
                if "coordinator" in message:
                    on_coordinator(message["coordinator"])
                if "stalled" in message:
                    on_stall()


class Member:
    """See the module's docstring."""

    def __init__(self, identity: Identity, link: AgentLink, lease: Lease) -> None:
        self.identity = identity
        self._link = link
        self._lock = threading.Condition()
        self._address = link.coordinator
        who = (identity.rank, identity.incarnation, os.getpid(), identity.host, identity.world_size)
        self._protocol = RankProtocol(Hello(*who, together=identity.together))
        self._outbox = Outbox()
        self._group: Group | None = None
        self._refused = ""
        self._call: Any = None
        self.interrupt: Callable[[], None] = lambda: None
        self.on_keep: Callable[[Keep], None] = lambda keep: None
        for target in (lambda: link.listen(lease, self._moved, self._stalled), self._session):
            threading.Thread(target=target, name="holdfast-member", daemon=True).start()

    # ---- main thread --------------------------------------------------------------------------------

    def check(self) -> None:
        """Raise Fenced if the current generation is over."""
        self._protocol.check()

    def next_trainer(self, number: int) -> int:
        """The script's next trainer begins; returns the generation from which it goes on."""
        self._link.say({"trainer": number})
        return self._protocol.current

    @property
    def reason(self) -> str:
        """Why the newest generation began."""
        return self._protocol.reason

    def await_fence(self, newer_than: int) -> int:
        """Wait for the order to join a generation newer than `newer_than`; returns it."""
        with self._lock:
            if not newer_than and not self._protocol.target:
                self.say(Ready())
            self._wait(lambda: self._protocol.target > newer_than, "the coordinator's next generation")
            return self._protocol.target

    def join(self, join: Join) -> Form:
        """Join a generation and wait until it stands. Raises Fenced when a newer one supersedes it."""
        with self._lock:
            self.say(join)
            form: Form = self._wait(lambda: self._protocol.formed(join.generation), "the other ranks")
        return form

    def attach(self, group: Group) -> None:
        """`group` is what a fence must wake from now on."""
        with self._lock:
            self._group = group

    def restored(self, restored: Restored) -> None:
        """The state of the resume step is in place."""
        self.say(replace(restored, restored_ns=time.monotonic_ns()))

    def committed(self, committed: Committed) -> None:
        """A step was committed. Never waits."""
        self.say(replace(committed, committed_ns=time.monotonic_ns()))

    def fenced_soon(self, patience_s: float) -> bool:
        """Whether the generation is over, or will be within that time (any thread)."""
        with self._lock:
            return self._lock.wait_for(lambda: self._protocol.target > self._protocol.current, patience_s)

    def goodbye(self, step: int, ledger: int = 0) -> None:
        """All state after `step` is kept; this rank takes part no more."""
        self.say(Goodbye(self._protocol.current, step, ledger))
        self.done()

    def imported(self, modules: list[str]) -> None:
        """Installed modules that this rank has loaded."""
        self._link.say({"imports": modules, "environment": {**os.environ}})

    def checkpoints(self, folder: str, every: int | None) -> None:
        """The script wants them there, every so many steps."""
        self._link.say({"checkpoints": [folder, every]})

    def done(self, over: bool = True) -> None:
        """This rank's training is complete; if it is lost now, all start anew. `over` False: it goes on after all."""
        self._link.say({"done": over})

    def config_error(self, message: str) -> None:
        """Tell the operator, once, through the agent; the job ends with exit code 2."""
        self._link.say({"config_error": message})

    def say(self, message: RankMessage) -> None:
        """Tell the coordinator (any thread). Never waits."""
        with self._lock:
            self._protocol.say(message)
            self._outbox.put(message)

    def _wait(self, ready: Callable[[], Any], what: str) -> Any:
        """Until `ready` returns something, which is returned."""
        found = self._lock.wait_for(lambda: self._refused or ready(), COORDINATOR_DEADLINE_S)
        if self._refused:
            raise ConfigError(self._refused, rank=self.identity.rank)
        if not found:
            raise PeerLost(f"no answer while waiting for {what}", deadline_s=COORDINATOR_DEADLINE_S)
        return found

    # ---- session thread -----------------------------------------------------------------------------

    def _moved(self, address: str) -> None:
        with self._lock:
            call = self._call if address != self._address else None
            self._address = address
            self._lock.notify_all()
        if call is not None:
            call.cancel()  # whoever was in charge may be cut off: its stream would stay silent for ever

    def _stalled(self) -> None:
        """A message was lost: a new generation sends everything again."""
        self.say(Suspect(self._protocol.current, "all ranks wait for each other"))

    def _session(self) -> None:
        """Keep a stream to the coordinator, whichever process that is now."""
        failed = ""
        while not self._refused:
            with self._lock:
                # After a failure wait for the agent to tell a new address; it may also be the same again.
                self._lock.wait_for(lambda: self._address != failed, timeout=0.25)  # noqa: B023
                address = self._address
            try:
                self._stream(address)
            except grpc.RpcError as error:
                if error.code() in (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.INVALID_ARGUMENT):
                    with self._lock:
                        self._refused = f"the coordinator refused this rank: {error.details()}"
                        self._lock.notify_all()
            failed = address

    def _stream(self, address: str) -> None:
        nearest, _, leader = address.partition(VIA)
        metadata = [(TOKEN_HEADER, self.identity.token), *([(LEADER_HEADER, leader)] if leader else [])]
        with grpc.insecure_channel(nearest, options=CHANNEL) as channel:
            with self._lock:
                if address != self._address:
                    return  # nobody would cancel this stream
                outbox = self._outbox = Outbox(self._protocol.opened(self._outbox.unsent()))
                orders = self._call = control_pb2_grpc.ControlStub(channel).RankSession(
                    map(partial(envelope, pb.RankMessage), outbox),
                    metadata=metadata,
                )
            try:
                for order in orders:
                    self._on_order(body_of(RankOrder, order))
            finally:
                outbox.end()

    def _on_order(self, order: RankOrder) -> None:
        with self._lock:
            news, group = self._protocol.on_order(order), self._group
            self._lock.notify_all()
        match news:
            case Fence(generation, reason):
                self.interrupt()
                if group is not None:
                    group.abort(Fenced(generation, reason))
            case Addresses(generation, values) if group is not None:
                group.deliver(generation, values)
            case Keep():
                self.on_keep(news)
