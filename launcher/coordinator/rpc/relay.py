"""Multiplexes the streams of a host's ranks, so that a thousand ranks need about a hundred connections to the leader.

    ranks ══ RankSession ══▶ Relay, in their host's coordinator ══ HostSession ══▶ Lines, in the leader

Messages from ranks are forwarded unchanged, in batches. An order that is identical for several ranks is sent once. Each
rank has a *line*, which lasts until its stream ends or the other side is gone. Invariant: the messages on one line
arrive in order.
"""

import asyncio
import gc
import itertools
import traceback
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import grpc
import grpc.aio

from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.gen import control_pb2_grpc
from holdfast.proto.net.tls.channels import call_metadata, open_async_channel

TOGETHER_S: Final = 0.001
"""Messages from a host's ranks within this time form one batch. After a fence, all ranks answer at once."""
COLLECT_S: Final = 0.1
ENDED: Final = object()
"""Put on a queue when the other side is gone."""


async def read_stream(messages: AsyncIterator[Any], on_message: Callable[[Any], None], end: Callable[[], None]) -> None:
    """Call `hear` with each message, and `end` however the stream ends."""
    try:
        async for message in messages:
            on_message(message)
    except grpc.RpcError:
        pass  # a broken stream is treated like one that ended
    except Exception:
        traceback.print_exc()  # a bug in Holdfast; this goes to the coordinator's log
        raise
    finally:
        end()


class Batch:
    """Collects items that are sent together in the next message."""

    def __init__(self) -> None:
        self._items: list[Any] = []
        self._some = asyncio.Event()

    def put(self, item: Any) -> None:
        """Add an item to the next message."""
        self._items.append(item)
        self._some.set()

    async def taken(self) -> list[Any]:
        """Wait for at least one item, and take all of them."""
        await self._some.wait()
        return self.rest()

    def rest(self) -> list[Any]:
        """Take all items without waiting."""
        self._some.clear()
        items, self._items = self._items, []
        return items


# ---- the follower's end -------------------------------------------------------------------------------------


class Relay:
    """A host's connection to one leader. Once it is `over`, ranks that connect later need a new Relay."""

    def __init__(self, leader: str, token: str) -> None:
        self._messages = Batch()
        self._lines: dict[int, asyncio.Queue[Any]] = {}
        self._numbers = itertools.count(1)
        self.over = False
        self._task = asyncio.create_task(self._run(leader, token))

    async def session(self, messages: AsyncIterator[Any], context: Any) -> AsyncIterator[Any]:
        """Forward one rank's stream, and yield the leader's orders for it."""
        number, queue = next(self._numbers), asyncio.Queue[Any]()
        self._lines[number] = queue
        on_message, end = partial(self._pass_on, number), partial(queue.put_nowait, ENDED)
        reader = asyncio.create_task(read_stream(messages, on_message, end))
        try:
            while (relayed := await queue.get()) is not ENDED and relayed.HasField("order"):
                yield relayed.order
            if relayed is not ENDED and relayed.refusal:
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, relayed.refusal)
        finally:
            reader.cancel()
            del self._lines[number]
            self._messages.put(pb.RelayedMessage(line=number))
            if not self._lines:
                self.over = True
                self._task.cancel()

    def _pass_on(self, number: int, message: Any) -> None:
        self._messages.put(pb.RelayedMessage(line=number, message=message))

    async def _run(self, leader: str, token: str) -> None:
        try:
            async with open_async_channel(leader, token) as channel:
                call = control_pb2_grpc.ControlStub(channel).HostSession(self._batches(), metadata=call_metadata(token))
                async for batch in call:
                    for relayed in batch.orders:
                        for number in relayed.lines:
                            if number in self._lines:
                                self._lines[number].put_nowait(relayed)
        except grpc.RpcError:
            pass  # the ranks reconnect once their agent has found the leader
        except asyncio.CancelledError:
            pass  # The task would retain the traceback, and with it the call.
        finally:
            # A closed channel keeps its connection until the call is freed. gRPC leaves the call in reference cycles,
            # which a coordinator hardly ever collects by itself.
            asyncio.get_running_loop().call_later(COLLECT_S, gc.collect)
            self.over = True
            for queue in self._lines.values():
                queue.put_nowait(ENDED)

    async def _batches(self) -> AsyncIterator[Any]:
        while True:
            sent = await self._messages.taken()
            await asyncio.sleep(TOGETHER_S)
            yield pb.HostMessages(messages=[*sent, *self._messages.rest()])


# ---- the leader's end ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, eq=False)
class Line:
    """One rank's line. It takes the place of the queue that a direct stream has."""

    number: int
    lines: Lines

    def put_nowait(self, order: Any) -> None:
        """Send an order to the rank. Anything other than a `RankOrder` message ends the line."""
        self.lines.send(self.number, order)


class Lines:
    """The lines of one host."""

    def __init__(self, on_message: Callable[[Any, Any], None], end: Callable[[Any], None]) -> None:
        """`hear` is called with a line and each message on it, and `end` with a line that has ended."""
        self._on_message, self._end = on_message, end
        self._lines: dict[int, Line] = {}
        self._orders = Batch()
        self._last: tuple[Any, Any] = (None, None)
        self._gone = False

    def send(self, number: int, order: Any) -> None:
        """Queue an order for a line. Consecutive calls with the same order share one entry of the batch."""
        last, relayed = self._last
        if order is last:
            relayed.lines.append(number)
            return
        is_message = isinstance(order, pb.RankOrder)
        relayed = pb.RelayedOrder(lines=[number], **({"order": order} if is_message else {"refusal": order.refusal}))
        self._last = (order, relayed)
        self._orders.put(relayed)

    async def orders(self) -> AsyncIterator[Any]:
        """Yield batches of orders for the host's ranks until the host disconnects."""
        while not self._gone:
            batch = await self._orders.taken()
            self._last = (None, None)
            yield pb.HostOrders(orders=batch)

    def on_said(self, batch: Any) -> None:
        """Dispatch a batch of messages from the host."""
        for sent in batch.messages:
            line = self._lines.get(sent.line)
            if sent.HasField("message"):
                if line is None:
                    line = self._lines[sent.line] = Line(sent.line, self)
                self._on_message(line, sent.message)
            elif line is not None:
                del self._lines[sent.line]
                self._end(line)

    def close(self) -> None:
        """End all lines, because the host has disconnected."""
        self._gone = True
        self._orders.put(pb.RelayedOrder())
        lines, self._lines = self._lines, {}
        for line in lines.values():
            self._end(line)
