"""Connections of the simulation."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from .machine import Machine
    from .world import World

MS = 1_000_000
S = 1_000 * MS

Call = Callable[[], None]
CLIENT, SERVER = 0, 1


class Party(Protocol):
    """One of the two that a connection connects."""

    machine: Machine

    def hear(self, pipe: Pipe, message: Any) -> None:
        """Something has come."""

    def ended(self, pipe: Pipe) -> None:
        """The other side, or the network, has ended it."""


class Pipe:
    """A connection: in order, late; held back across a cut; reset by the kernel of a machine whose process is gone."""

    def __init__(self, world: World, client: Party, server: Party) -> None:
        self.world, self.parties = world, (client, server)
        self.open = [True, True]
        self.free_ns = [0, 0]
        self.held: list[list[Any]] = [[], []]  # None: its end
        world.pipes.append(self)

    def send(self, side: int, message: Any) -> None:
        if self.open[side]:
            self._carry(side, message)

    def close(self, side: int) -> None:
        """Its process ends it, or the kernel after its death."""
        if self.open[side]:
            self.open[side] = False
            self._carry(side, None)

    def vanish(self, side: int) -> None:
        """Its machine is without power: nobody hears of it."""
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
        elif not self.open[1 - side]:
            self._end(side)
        elif message is None:
            self._end(1 - side)
        else:
            self.parties[1 - side].hear(self, message)

    def _end(self, side: int) -> None:
        if self.open[side]:
            self.open[side] = False
            self.parties[side].ended(self)

    def flush(self) -> None:
        """The network is another: what was held back goes on its way."""
        for side in (CLIENT, SERVER):
            held, self.held[side] = self.held[side], []
            for message in held:
                self._carry(side, message)


class Client:
    """Whoever has one stream to a coordinator at a time, as the clients of gRPC are (member.py, session.py)."""

    def __init__(self, machine: Machine) -> None:
        self.world, self.machine = machine.world, machine
        self.alive = True
        self.pipe: Pipe | None = None
        self.unsent: list[Any] = []

    def open(self, server: Party, messages: list[Any]) -> None:
        """`messages` are what the stream begins with; what was not sent is among them."""
        self.pipe, self.unsent = Pipe(self.world, self, server), []
        for message in messages:
            self.pipe.send(CLIENT, message)

    def send(self, message: Any) -> None:
        if self.pipe is None:
            self.unsent.append(message)
        else:
            self.pipe.send(CLIENT, message)

    def hang_up(self, *, power: bool = True) -> None:
        """Without `power` its kernel is gone too, and tells nobody."""
        pipe, self.pipe = self.pipe, None
        if pipe is not None:
            pipe.close(CLIENT) if power else pipe.vanish(CLIENT)

    def hear(self, pipe: Pipe, message: Any) -> None:
        if self.alive and pipe is self.pipe:
            self.on_order(message)

    def on_order(self, order: Any) -> None:
        raise NotImplementedError

    def ended(self, pipe: Pipe) -> None:
        if pipe is self.pipe:
            self.pipe = None
            self.disconnected()

    def disconnected(self) -> None:
        """Its stream is over, and not by itself."""
        raise NotImplementedError
