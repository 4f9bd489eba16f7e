"""The agent's gRPC stream to the leader. It carries the messages of `AgentProtocol`, which holds all the rules.

    send() ─▶ outbox ──▶ stream (one thread)  ──▶ coordinator
    hooks ◀── actions that AgentProtocol returns ◀── orders

The outbox is swapped under the same lock under which the protocol chooses the first messages of a new stream, so no
message is lost between two streams.
"""

import random
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import grpc

from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.gen import control_pb2_grpc
from holdfast.proto.messages.agent import Acknowledged, AgentWelcome, Beat, JobDone, Leaving, Promised
from holdfast.proto.messages.rank import HeldBefore
from holdfast.proto.net.channel import Outbox
from holdfast.proto.net.codec import body_of, envelope
from holdfast.proto.net.tls.channels import call_metadata, open_channel, replies
from holdfast.proto.recovery.save_duty import SaveDuty

from ...messages import BEAT_NS, LEASE_NS, LONE_BEAT_NS, AgentMessage, AgentOrder, ClusterState, Host
from .liveness_port import accepts
from .protocol import RETRY_NS, AgentProtocol, Deed, Departure, Dial, HangUp, Knock, Led, OwnWait, Pause, Ping, PingAll
from .startup_deadlines import StartupDeadlines

CONNECT_S: Final = 0.4
LEFT_POLL_S: Final = 0.1
_OPTIONS: Final = (
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
)


def ping(address: str, token: str, timeout_s: float) -> int | None:
    """The term in which the coordinator at `address` leads, or FOLLOWER. None if it does not answer in time."""
    try:
        # A shared connection would fail at once while it backs off from an earlier failure.
        with open_channel(address, token, [("grpc.use_local_subchannel_pool", 1)]) as channel:
            stub = control_pb2_grpc.ControlStub(channel)
            return int(stub.Ping(pb.PingRequest(), timeout=timeout_s, metadata=call_metadata(token)).term)
    except grpc.RpcError:
        return None


@dataclass(frozen=True, slots=True)
class Hooks:
    """Callbacks that the session calls from its own thread."""

    on_order: Callable[[AgentOrder], None]
    on_leader: Callable[[str], None] = lambda address: None  # the leader has changed
    on_fenced: Callable[[], None] = lambda: None  # this host was declared lost, and its ranks must be killed


class CoordinatorSession:
    """The connection to the leader, which reconnects by itself. Every method may be called from any thread."""

    def __init__(self, *, me: Host, token: str, world_size: int, hooks: Hooks, lease_ns: int = LEASE_NS) -> None:
        self._token = token
        self._hooks = hooks
        self._changed = threading.Condition()
        self._protocol = AgentProtocol(me, world_size, random.random, lease_ns)
        self._outbox = Outbox()
        self._call: Any = None
        self._closed = False
        self._thread = threading.Thread(target=self._run, name="holdfast-session", daemon=True)
        self._beats = threading.Thread(target=self._beat, name="holdfast-beat", daemon=True)

    def start(self, address: str) -> None:
        """Start the threads and connect to the coordinator at `address`."""
        self._protocol.address = address
        self._thread.start()
        self._beats.start()

    @property
    def address(self) -> str:
        """The address at which the leader was last heard."""
        return self._protocol.address

    @property
    def index(self) -> int:
        """This host's number as assigned by the leader, or -1 before that."""
        return self._protocol.me.index

    @property
    def liveness_ports(self) -> list[str]:
        """The liveness ports of this host and of all others that have not been declared lost."""
        return sorted(
            {host.liveness_port for host in (self._protocol.me, *self._protocol.cluster.hosts) if not host.lost}
        )

    @property
    def silence_s(self) -> float:
        """Seconds since a leader was last heard. Always 0 in a single-host job."""
        return self._protocol.silence_ns(time.monotonic_ns()) / 1e9

    @property
    def last_beat(self) -> Beat:
        """The newest heartbeat from a leader."""
        return self._protocol.last_beat

    def hears(self, address: str) -> bool:
        """Whether the coordinator at `address` is the leader, and its heartbeats arrive on time."""
        with self._changed:
            return address == self.address and self._protocol.hears_leader(time.monotonic_ns())

    def save_duty(self) -> SaveDuty:
        """Whether this host's saver should save now, because hosts are missing."""
        with self._changed:
            return self._protocol.save_duty(time.monotonic_ns())

    def is_lost(self, index: int) -> bool:
        """Whether the host with this number was declared lost."""
        return any(host.index == index and host.lost for host in self._protocol.cluster.hosts)

    def own_wait(self) -> OwnWait | None:
        """See `AgentProtocol.wait`."""
        with self._changed:
            return self._protocol.wait(time.monotonic_ns())

    def overdue(self, deadlines: StartupDeadlines) -> str:
        """Why the job can no longer start, or an empty string while it can."""
        with self._changed:
            return self._protocol.overdue(time.monotonic_ns(), deadlines)

    def lost_host(self, deadlines: StartupDeadlines) -> str:
        """Describe a host of the rendezvous that is known to be gone, or return an empty string."""
        with self._changed:
            return self._protocol.lost_host(time.monotonic_ns(), deadlines)

    @property
    def cluster(self) -> ClusterState:
        """The newest cluster state."""
        return self._protocol.cluster

    @property
    def me(self) -> Host:
        """This host, with the bad devices that the leader last listed for it."""
        return self._protocol.me

    def probed(self, leader: str) -> None:
        """Handle a probe of the liveness port, which claims that the leader listens at `leader`."""
        with self._changed:
            self._do(self._protocol.on_probed(leader))

    def moved(self, address: str) -> None:
        """Record the new address of this host's own coordinator."""
        with self._changed:
            self._protocol.moved(address)
            self._changed.notify_all()

    def send(self, message: AgentMessage) -> None:
        """Send a message to the leader, now or as soon as there is one. Never blocks."""
        with self._changed:
            self._protocol.send(message)
            self._outbox.put(message)

    def report(self, beat: Beat) -> None:
        """Send `beat` as this host's heartbeat from now on."""
        with self._changed:
            if beat != self._protocol.own_beat:
                self._changed.notify_all()
            self._do(self._protocol.report(beat))

    def leave(self, grace_s: float) -> Departure:
        """Ask the other hosts to continue without this one, and wait for that within the grace period."""
        protocol = self._protocol
        with self._changed:
            protocol.leave(time.monotonic_ns(), int(grace_s * 1e9))
            self._outbox.put(Leaving())
            self._changed.notify_all()
            while (departure := protocol.departure(time.monotonic_ns())) is None and not self._closed:
                self._changed.wait(LEFT_POLL_S)
            protocol.leaving = False
            if departure is None:  # The job has finished.
                return Departure.FAILED if self.index in protocol.cluster.members.values() else Departure.RELEASED
            return departure

    def await_others(self, timeout_s: float) -> None:
        """After JobDone, wait until the other agents have closed their liveness ports, which shows that they got it.

        An agent that was stalled or between two streams can get it only from this host's coordinator. Without it, that
        agent would treat the hosts that have left as lost.
        """
        if not self._closed:
            return
        deadline = time.monotonic() + timeout_s
        for port in set(self.liveness_ports) - {self._protocol.me.liveness_port}:
            while time.monotonic() < deadline and accepts(port, CONNECT_S):
                time.sleep(LEFT_POLL_S)

    def fenced(self, held: tuple[HeldBefore, ...] = ()) -> None:
        """Reconnect as a host without ranks that holds the snapshots `held`, after the local ranks were killed."""
        with self._changed:
            self._protocol.fenced(held)
            self._hang_up()

    def close(self, timeout_s: float = 2.0) -> None:
        """Close the stream and stop the threads."""
        with self._changed:
            self._closed = True
            self._hang_up()
            self._changed.notify_all()
        for thread in (self._thread, self._beats):
            if thread.ident is not None:
                thread.join(timeout_s)

    def _hang_up(self) -> None:
        if self._call is not None:
            self._call.cancel()

    # ---- the threads --------------------------------------------------------------------------------

    def _beat(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._closed or not self._protocol.rests(), LONE_BEAT_NS / 1e9)
                if self._changed.wait_for(lambda: self._closed, BEAT_NS / 1e9):
                    return
                actions = self._protocol.on_beat(time.monotonic_ns())
            self._do(actions)

    def _run(self) -> None:
        walk = self._protocol.walk(time.monotonic_ns())
        step = next(walk)
        while True:
            there = isinstance(step, Knock) and accepts(step.address, CONNECT_S)
            if isinstance(step, Dial):
                self._stream(step.address)
            with self._changed:
                if isinstance(step, Pause):
                    self._changed.wait_for(partial(self._is_over, step.address), RETRY_NS / 1e9)
                if isinstance(step, PingAll) and not self._closed:
                    self._do(step.pings)
                    self._changed.wait_for(lambda: self._closed or self._protocol.has_surveyed())
                if self._closed:
                    return
                step = walk.send((time.monotonic_ns(), there))

    def _ping(self, address: str) -> None:
        term = None
        try:
            term = ping(address, self._token, self._protocol.ping_timeout_ns / 1e9)
        finally:  # the survey waits for every ping
            with self._changed:
                self._do(self._protocol.on_answer(address, term))
                self._changed.notify_all()

    def _is_over(self, address: str) -> bool:
        return self._closed or self._protocol.address != address

    def _stream(self, address: str) -> None:
        """Run one stream until it ends."""
        with open_channel(address, self._token, _OPTIONS) as channel:
            with self._changed:
                if self._closed:
                    return
                outbox = self._outbox = Outbox(self._protocol.opened(time.monotonic_ns(), self._outbox.unsent()))
                call = self._call = control_pb2_grpc.ControlStub(channel).AgentSession(
                    map(partial(envelope, pb.AgentMessage), outbox), metadata=call_metadata(self._token)
                )
            try:
                for order in replies(call):
                    with self._changed:
                        actions = self._protocol.on_order(time.monotonic_ns(), body_of(AgentOrder, order))
                        self._changed.notify_all()
                    self._do(actions)
            except grpc.RpcError:
                pass  # the coordinator's process is monitored elsewhere
            finally:
                self._call = None
                outbox.end()

    def _do(self, deeds: Iterable[Deed]) -> None:
        for deed in deeds:
            match deed:
                case Beat() | Promised() | Acknowledged() | Leaving():
                    self._outbox.put(deed)
                case HangUp():
                    self._hang_up()
                case Ping(address):
                    threading.Thread(target=self._ping, args=(address,), name="holdfast-ping", daemon=True).start()
                case Led(address):
                    self._hooks.on_leader(address)
                case AgentWelcome():
                    self._hooks.on_fenced()
                case _:
                    # After the job is done the coordinators exit one by one, and no other one should take over.
                    self._closed = self._closed or isinstance(deed, JobDone)
                    self._hooks.on_order(deed)
