"""The coordinator's gRPC service, which does the I/O for `CoordinatorProtocol` on one event loop.

RankSession, AgentSession ══ messages ══▶ on_message, on_end ─┐
liveness ports            ◀═ connect ═══▶ on_probe ───────────┼─▶ Send ▸ a stream's queue   End ▸ its end
the loop's clock          ═══════════════▶ on_tick ───────────┘   Probe ▸ a port            Record ▸ the event log
"""

import asyncio
import contextlib
import os
import threading
import time
from collections.abc import AsyncIterator, Iterable
from functools import partial
from math import inf
from pathlib import Path
from typing import Any, Final

import grpc
import grpc.aio

from holdfast.proto import env
from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.gen import control_pb2_grpc
from holdfast.proto.log import terminal
from holdfast.proto.messages.agent import Beat
from holdfast.proto.messages.rank import Form, RankMessage, RankOrder
from holdfast.proto.net.address import split
from holdfast.proto.net.channel import LEADER_HEADER, signed
from holdfast.proto.net.codec import body_of, envelope
from holdfast.proto.net.tls.credentials import tls_options

from ...event_log import EventLog
from ...messages import AgentMessage
from .. import dispatch
from ..state.actions import Probe, Record
from ..state.fanout import rank_messages
from ..state.tie_break import Claim, Verdict
from . import tie_log
from .protocol import CoordinatorProtocol, End, Output, Send
from .relay import Lines, Relay, read_stream

PROBE_S: Final = 1.0
TICK_S: Final = 0.02
"""How late `on_tick` may be called. All of its deadlines are much longer than this."""


class Control(control_pb2_grpc.ControlServicer):
    """The gRPC servicer. All methods run on one event loop."""

    def __init__(
        self, name: str, protocol: CoordinatorProtocol, log: EventLog, token: str = "", tie_folder: str = ""
    ) -> None:
        """`token` is the job's token, which a follower needs to relay streams to the leader."""
        self._name, self._token = name, token
        self._relays: dict[str, Relay] = {}
        self.protocol = protocol
        self._log = log
        self._tie_folder = tie_folder
        self._tie_log_works = True
        self._queues: set[asyncio.Queue[Any]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._retimes = False
        self._probes: set[asyncio.Task[None]] = set()

    async def RankSession(self, request_iterator: Any, context: Any) -> AsyncIterator[Any]:
        """Serve one rank's stream, or relay it if another coordinator is the leader."""
        leader = dict(context.invocation_metadata() or ()).get(LEADER_HEADER, self.protocol.address)
        if leader == self.protocol.address:
            orders = self._stream(RankMessage, request_iterator, context)
        else:
            if leader not in self._relays or self._relays[leader].over:
                self._relays[leader] = Relay(leader, self._token)
            orders = self._relays[leader].session(request_iterator, context)
        async for order in orders:
            yield order

    async def HostSession(self, request_iterator: Any, context: Any) -> AsyncIterator[Any]:
        """Serve the relayed streams of all ranks of a host."""
        del context
        lines = Lines(partial(self._on_message, RankMessage), self._ended)
        reader = asyncio.create_task(read_stream(request_iterator, lines.on_said, lines.close))
        try:
            async for batch in lines.orders():
                yield batch
        finally:
            reader.cancel()
            lines.close()

    async def AgentSession(self, request_iterator: Any, context: Any) -> AsyncIterator[Any]:
        """Serve one agent's stream."""
        async for order in self._stream(AgentMessage, request_iterator, context):
            yield order

    async def _stream(self, kinds: Any, messages: Any, context: Any) -> AsyncIterator[Any]:
        """Pass a stream's messages to the protocol and yield the orders for it, until either side ends it."""
        queue: asyncio.Queue[Any] = asyncio.Queue()
        self._queues.add(queue)
        on_message, end = partial(self._on_message, kinds, queue), partial(queue.put_nowait, End(queue))
        reader = asyncio.create_task(read_stream(messages, on_message, end))
        try:
            while not isinstance(order := await queue.get(), End):
                yield order
            if order.refusal:
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, order.refusal)
        finally:
            reader.cancel()
            self._queues.remove(queue)
            self._ended(queue)

    def _ended(self, stream: Any) -> None:
        self._carry(self.protocol.on_end(time.monotonic_ns(), stream))

    def _on_message(self, kinds: Any, stream: Any, message: Any) -> None:
        body = body_of(kinds, message)
        outputs = self.protocol.on_message(time.monotonic_ns(), stream, body)
        if outputs or not isinstance(body, Beat):  # the timer is never further away than the next heartbeat
            self._carry(outputs)

    async def Ping(self, request: Any, context: Any) -> Any:
        """Answer an agent that is looking for the leader."""
        outputs, term = self.protocol.on_ping(time.monotonic_ns())
        self._carry(outputs)
        return pb.PingReply(term=term)

    def end_sessions(self) -> None:
        """End every stream in an orderly way."""
        for queue in self._queues:
            queue.put_nowait(End(queue))

    # ---- admin --------------------------------------------------------------------------------------

    async def Status(self, request: Any, context: Any) -> Any:
        """Answer `holdfast status`."""
        job = self.protocol.job
        if job is None:
            return pb.StatusReply(job=self._name, standby=True)
        seed = os.environ.get(env.SEED, "")
        return pb.StatusReply(job=self._name, tls_options=tls_options(), seed=seed, **dispatch.status(job))

    async def Inject(self, request: Any, context: Any) -> Any:
        """Forward a fault order to the agent of the rank's host."""
        outputs = self.protocol.on_inject(request.rank, request.kind, request.id)
        self._carry(outputs)
        reason = "" if outputs else f"no connected agent runs rank {request.rank}"
        return pb.InjectReply(accepted=bool(outputs), reason=reason)

    async def Drain(self, request: Any, context: Any) -> Any:
        """Drain a rank or a host, or undo that."""
        outputs, refused, description = self.protocol.on_drain(time.monotonic_ns(), request.target, undo=request.undo)
        self._carry(outputs)
        return pb.DrainReply(refused=refused, told=description)

    # ---- outputs ------------------------------------------------------------------------------------

    def _carry(self, outputs: Iterable[Output]) -> None:
        for output in outputs:
            match output:
                case Send(Form() as form, queues, ranks):
                    theirs = dict(zip(ranks, queues, strict=True))
                    for rank, message in rank_messages(form):
                        if rank in theirs:
                            theirs[rank].put_nowait(message)
                case Send(order, queues):
                    # Encode once: a ClusterState lists all hosts and goes to all of them.
                    kind: Any = pb.RankOrder if isinstance(order, RankOrder) else pb.AgentOrder
                    message = envelope(kind, order)
                    for queue in queues:
                        queue.put_nowait(message)
                case End(queue):
                    queue.put_nowait(output)
                case Record(event):
                    self._log.write(event)
                case Claim():
                    arguments = (asyncio.get_running_loop(), output)
                    threading.Thread(target=self._claim, args=arguments, name="tie-break", daemon=True).start()
                case Probe(host, liveness_port):
                    task = asyncio.create_task(self._probe(host, liveness_port))
                    self._probes.add(task)
                    task.add_done_callback(self._probes.discard)
        if not self._retimes:  # once per burst of events, because finding the next deadline scans all hosts
            self._retimes = True
            asyncio.get_running_loop().call_later(TICK_S, self._set_timer)

    def _set_timer(self, least_s: float = 0.001) -> None:
        self._retimes = False
        if self._timer is not None:
            self._timer.cancel()
        due_ns = self.protocol.next_tick_ns()
        if due_ns < inf:
            delay_s = max(least_s, (due_ns - time.monotonic_ns()) / 1e9)
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._tick)

    def _tick(self) -> None:
        self._retimes = True  # the timer is set here, without another wake-up
        self._carry(self.protocol.on_tick(time.monotonic_ns()))
        self._set_timer(least_s=TICK_S)

    def _claim(self, loop: asyncio.AbstractEventLoop, claim: Claim) -> None:
        """Append to the tie-break log, in a thread of its own because a network file system may hang."""
        verdict = Verdict.UNAVAILABLE
        try:
            if self._tie_folder:  # a host that came with --join has none
                verdict = tie_log.append(Path(self._tie_folder), claim)
        except (OSError, ValueError) as error:
            if self._tie_log_works:
                terminal.warning(f"half of the job is silent, and --rdzv-file cannot break the tie: {error}")
        self._tie_log_works = verdict is not Verdict.UNAVAILABLE
        with contextlib.suppress(RuntimeError):  # the loop has ended
            loop.call_soon_threadsafe(lambda: self._carry(self.protocol.on_verdict(time.monotonic_ns(), verdict)))

    async def _probe(self, host: int, liveness_port: str) -> None:
        """Connect to a host's liveness port, and report whether the connection was refused."""
        refused = False
        try:
            async with asyncio.timeout(PROBE_S):
                _, writer = await asyncio.open_connection(*split(liveness_port))
            if self.protocol.job is not None:  # points an agent that is waiting at a follower to this leader
                writer.write(signed(self._token, self.protocol.address).encode())
            writer.close()
        except ConnectionRefusedError:
            refused = True
        except OSError, ValueError, TimeoutError:
            pass
        self._carry(self.protocol.on_probe(time.monotonic_ns(), host, refused=refused))
