"""Simulated connections."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .machine import Machine
    from .world import World

MS = 1_000_000
S = 1_000 * MS

Call = Callable[[], None]
CLIENT, SERVER = 0, 1


class Actor:
    """A process that can be frozen, as by SIGSTOP. Its timers and incoming messages then wait until it thaws."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.frozen = False
        self._waiting: dict[Pipe | None, list[Call]] = {}

    def run(self, call: Call, source: Pipe | None = None) -> None:
        """Run `call` now, or after thawing. Calls of one `source` keep their order."""
        if self.frozen:
            self._waiting.setdefault(source, []).append(call)
        else:
            call()

    def after(self, delay_ns: int, call: Call) -> None:
        self.world.after(delay_ns, lambda: self.run(call))

    def soon(self, call: Call, most_ms: float = 3.0) -> None:
        self.world.soon(lambda: self.run(call), most_ms)

    def thaw(self) -> None:
        """Continue with the old state. Overdue timers and the queued messages of each connection race."""
        self.frozen = False
        queues = list(self._waiting.values())
        self._waiting = {}
        while queues:
            index = self.world.chance.randrange(len(queues))
            queues[index].pop(0)()
            if not queues[index]:
                del queues[index]


class Party(Actor):
    """One end of a connection."""

    machine: Machine

    def on_message(self, pipe: Pipe, message: Any) -> None:
        """Receive a message."""

    def ended(self, pipe: Pipe) -> None:
        """The other side, or the network, has ended the connection."""


class Pipe:
    """An ordered, delayed connection. A cut holds its messages back, and the kernel resets it if a process dies."""

    def __init__(self, world: World, client: Party, server: Party) -> None:
        self.world, self.parties = world, (client, server)
        self.open = [True, True]
        self.free_ns = [0, 0]
        self.held: list[list[Any]] = [[], []]  # None marks the end of the stream
        self.unread: list[list[Any]] = [[], []]  # a message in flight must not overtake those that flush() resends
        world.pipes.append(self)

    def send(self, side: int, message: Any) -> None:
        if self.open[side]:
            self.unread[side].append(message)
            self._carry(side, message)

    def close(self, side: int) -> None:
        """Close one side, as its process does, or its kernel after the process has died."""
        if self.open[side]:
            self.open[side] = False
            self.unread[side].append(None)
            self._carry(side, None)

    def vanish(self, side: int) -> None:
        """Close one side without notifying the other, because its machine has lost power."""
        self.open[side], self.held[side] = False, []

    def _carry(self, side: int, message: Any) -> None:
        world = self.world
        at = max(self.free_ns[side], world.now_ns + world.chance.randrange(2 * MS)) + 1
        self.free_ns[side] = at
        world.at(at, lambda: self._arrive(side, message))

    def _arrive(self, side: int, message: Any) -> None:
        here, there = self.parties[side].machine, self.parties[1 - side].machine
        if self.held[side] or not self.world.reach(here, there):
            if here.up:
                self.held[side].append(message)
        else:
            self.parties[1 - side].run(lambda: self._read(side, self.unread[side].pop(0)), self)

    def _read(self, side: int, message: Any) -> None:
        if not self.open[1 - side]:
            self.parties[side].run(lambda: self._end(side), self)
        elif message is None:
            self._end(1 - side)
        else:
            self.parties[1 - side].on_message(self, message)

    def _end(self, side: int) -> None:
        if self.open[side]:
            self.open[side] = False
            self.parties[side].ended(self)

    def flush(self) -> None:
        """Resend the messages that were held back, after the network has changed."""
        for side in (CLIENT, SERVER):
            held, self.held[side] = self.held[side], []
            for message in held:
                self._carry(side, message)


class Client(Party):
    """A process with one stream to a coordinator at a time, like the gRPC clients of ranks and agents."""

    def __init__(self, machine: Machine) -> None:
        super().__init__(machine.world)
        self.machine = machine
        self.alive = True
        self.pipe: Pipe | None = None
        self.unsent: list[Any] = []

    def open(self, server: Party, messages: list[Any]) -> None:
        """Open a stream that begins with `messages`, which must include any that were not sent before."""
        self.pipe, self.unsent = Pipe(self.world, self, server), []
        for message in messages:
            self.pipe.send(CLIENT, message)

    def send(self, message: Any) -> None:
        if self.pipe is None:
            self.unsent.append(message)
        else:
            self.pipe.send(CLIENT, message)

    def hang_up(self, *, power: bool = True) -> None:
        """Close the stream. Without `power` the kernel is gone too, so the other side is not notified."""
        pipe, self.pipe = self.pipe, None
        if pipe is not None:
            pipe.close(CLIENT) if power else pipe.vanish(CLIENT)

    def on_message(self, pipe: Pipe, message: Any) -> None:
        if self.alive and pipe is self.pipe:
            self.on_order(message)

    def on_order(self, order: Any) -> None:
        raise NotImplementedError

    def ended(self, pipe: Pipe) -> None:
        if pipe is self.pipe:
            self.pipe = None
            self.disconnected()

    def disconnected(self) -> None:
        """Handle a stream that was ended by the other side or the network."""
        raise NotImplementedError
