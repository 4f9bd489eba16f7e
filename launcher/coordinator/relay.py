"""One stream for all ranks of a host: a thousand of them are a hundred connections to the coordinator in charge.

    ranks ══ RankSession ══▶ Relay: coordinator of their host ══ HostSession ══▶ Lines: the one in charge

What a rank says goes as it is, together with whatever else its host has to say at that moment; what several are told
alike comes once. Each rank has a line, which begins with its stream and ends with it, or when the other side is gone.
Not here: what anything means. Invariant: what is said on one line arrives in its order.
"""

from __future__ import annotations

import asyncio
import itertools
import traceback
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import grpc
import grpc.aio

from holdfast.proto.channel import CHANNEL, TOKEN_HEADER
from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.gen import control_pb2_grpc

TOGETHER_S: Final = 0.001
"""What the ranks of a host say within this time goes as one message: a fence has all of them answer at once."""
ENDED: Final = object()
"""On a queue: the other side is gone."""


async def read_stream(messages: AsyncIterator[Any], hear: Callable[[Any], None], end: Callable[[], None]) -> None:
    """Call `hear` with each message, and `end` however the stream ends."""
    try:
        async for message in messages:
            hear(message)
    except grpc.RpcError:
        pass  # the stream broke: same as its end
    except Exception:
        traceback.print_exc()  # a bug of ours: for the coordinator's log
        raise
    finally:
        end()


class Batch:
    """What is to be sent next, all of it in one message."""

    def __init__(self) -> None:
        self._items: list[Any] = []
        self._some = asyncio.Event()

    def put(self, item: Any) -> None:
        """Send it soon."""
        self._items.append(item)
        self._some.set()

    async def taken(self) -> list[Any]:
        """All that there is, once there is something."""
        await self._some.wait()
        return self.rest()

    def rest(self) -> list[Any]:
        """What there is now."""
        self._some.clear()
        items, self._items = self._items, []
        return items


# ---- the host's end -----------------------------------------------------------------------------------------


class Relay:
    """To one coordinator in charge. It ends with the stream there; whoever comes later gets another."""

    def __init__(self, leader: str, token: str) -> None:
        self._said = Batch()
        self._lines: dict[int, asyncio.Queue[Any]] = {}
        self._numbers = itertools.count(1)
        self.over = False
        self._task = asyncio.create_task(self._run(leader, token))

    async def session(self, messages: AsyncIterator[Any], context: Any) -> AsyncIterator[Any]:
        """One rank's stream."""
        number, queue = next(self._numbers), asyncio.Queue[Any]()
        self._lines[number] = queue
        hear, end = partial(self._pass_on, number), partial(queue.put_nowait, ENDED)
        reader = asyncio.create_task(read_stream(messages, hear, end))
        try:
            while (told := await queue.get()) is not ENDED and told.HasField("order"):
                yield told.order
            if told is not ENDED and told.refusal:
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, told.refusal)
        finally:
            reader.cancel()
            del self._lines[number]
            self._said.put(pb.RankSaid(line=number))
            if not self._lines:
                self.over = True
                self._task.cancel()

    def _pass_on(self, number: int, message: Any) -> None:
        self._said.put(pb.RankSaid(line=number, message=message))

    async def _run(self, leader: str, token: str) -> None:
        try:
            async with grpc.aio.insecure_channel(leader, options=CHANNEL) as channel:
                call = control_pb2_grpc.ControlStub(channel).HostSession(
                    self._batches(), metadata=[(TOKEN_HEADER, token)]
                )
                async for batch in call:
                    for told in batch.told:
                        for number in told.lines:
                            if number in self._lines:
                                self._lines[number].put_nowait(told)
        except grpc.RpcError:
            pass  # the ranks ask again, when their agent knows who is in charge
        finally:
            self.over = True
            for queue in self._lines.values():
                queue.put_nowait(ENDED)

    async def _batches(self) -> AsyncIterator[Any]:
        while True:
            said = await self._said.taken()
            await asyncio.sleep(TOGETHER_S)
            yield pb.HostSaid(said=[*said, *self._said.rest()])


# ---- the end of the coordinator in charge -------------------------------------------------------------------


@dataclass(frozen=True, slots=True, eq=False)
class Line:
    """One rank, in the place of its stream's queue."""

    number: int
    lines: Lines

    def put_nowait(self, order: Any) -> None:
        """Tell it that; what is no message ends it."""
        self.lines.tell(self.number, order)


class Lines:
    """Of one host."""

    def __init__(self, hear: Callable[[Any, Any], None], end: Callable[[Any], None]) -> None:
        """`hear` is given a line and what was said on it, `end` a line that is over."""
        self._hear, self._end = hear, end
        self._lines: dict[int, Line] = {}
        self._told = Batch()
        self._last: tuple[Any, Any] = (None, None)
        self._gone = False

    def tell(self, number: int, order: Any) -> None:
        """To that line; what others were told just now goes to all of them at once."""
        last, told = self._last
        if order is last:
            told.lines.append(number)
            return
        is_message = isinstance(order, pb.RankOrder)
        told = pb.RankTold(lines=[number], **({"order": order} if is_message else {"refusal": order.refusal}))
        self._last = (order, told)
        self._told.put(told)

    async def told(self) -> AsyncIterator[Any]:
        """What the host's ranks are told, until it is gone."""
        while not self._gone:
            batch = await self._told.taken()
            self._last = (None, None)
            yield pb.HostTold(told=batch)

    def on_said(self, batch: Any) -> None:
        """A message came."""
        for said in batch.said:
            line = self._lines.get(said.line)
            if said.HasField("message"):
                if line is None:
                    line = self._lines[said.line] = Line(said.line, self)
                self._hear(line, said.message)
            elif line is not None:
                del self._lines[said.line]
                self._end(line)

    def close(self) -> None:
        """The host is gone."""
        self._gone = True
        self._told.put(pb.RankTold())
        lines, self._lines = self._lines, {}
        for line in lines.values():
            self._end(line)
