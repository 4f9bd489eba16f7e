"""What a rank says to its coordinator, and what it makes of the orders. Pure: member.py has the threads and the stream.

    Fence(g) ──▶ Join(g) ──▶ Form(g) ──▶ WhereAre, Restored, Committed, ... ──▶ Goodbye
       ▲ at any moment: what is of an older generation is over

A coordinator may go at any moment, and the next one know nothing of what this one heard. So every stream begins with
who the rank is and where it stands, followed by all that still holds. Invariants:

* a Join is said on every stream until it is answered: perhaps nobody else alive knows that its generation was begun;
* an order of an older generation than the one that the rank was fenced into changes nothing;
* what a rank said in one generation is not said again in the next, but for its Goodbye.

Not here: when to join and what to report (recovery/rejoin.py), messages (proto/messages.py).
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from holdfast.proto.errors import Fenced
from holdfast.proto.messages import (
    Address,
    Addresses,
    Committed,
    Fence,
    Fingerprint,
    Form,
    Goodbye,
    Hello,
    Join,
    Keep,
    Pace,
    RankMessage,
    RankOrder,
    Restored,
)


class RankProtocol:
    """See the module's docstring. Not thread-safe."""

    def __init__(self, hello: Hello) -> None:
        """`hello`: who this process is."""
        self._hello = hello
        self._holds: dict[type, RankMessage] = {}  # the newest of each kind
        self._form: Form | None = None
        self.target = 0
        """Newest generation that this rank was fenced into."""
        self.reason = ""
        """Why it began."""

    @property
    def current(self) -> int:
        """Newest generation that this rank was formed into."""
        return self._hello.generation

    def check(self) -> None:
        """Raise Fenced if the current generation is over."""
        if self.target > self.current:
            raise Fenced(self.target, self.reason)

    def say(self, message: RankMessage) -> None:
        """`message` is about to be sent: remember what of it has to be said again."""
        match message:
            case Join(live_step=step, inexact_since=since):
                self._holds, self._form = {}, None
                self._hello = replace(self._hello, live_step=step, inexact_since=since)
            case Restored(inexact_since=since):
                self._hello = replace(self._hello, inexact_since=since)
                return
            case Committed() | Pace() | Fingerprint():
                return
        self._holds[type(message)] = message

    def opened(self, unsent: Iterable[RankMessage]) -> list[RankMessage]:
        """What a new stream begins with. `unsent`: what the last one did not take; of it only news is said late."""
        holds = [one for one in self._holds.values() if one.generation >= self.target or isinstance(one, Goodbye)]
        return [self._hello, *holds, *(one for one in unsent if isinstance(one, (Restored, Committed)))]

    def on_order(self, order: RankOrder) -> Fence | Addresses | Keep | None:
        """An order came. Returns it if others here must hear of it: that the generation is over, where its members are,
        or what they need of each other's snapshots."""
        join = self._holds.get(Join)
        match order:
            case Fence(generation, reason) if generation > self.target:
                self.target, self.reason = generation, reason
                return order
            case Addresses(generation) if generation == self.current:
                return order
            case Keep(generation, inexact_since=since) if generation == self.current:
                self._hello = replace(self._hello, inexact_since=since or self._hello.inexact_since)
                return order
            case Form(generation) if isinstance(join, Join) and join.generation == generation == self.target:
                del self._holds[Join]
                self._form = order
                if join.address:  # another coordinator has not heard the Join
                    self._holds[Address] = Address(generation, join.address)
                self._hello = replace(self._hello, generation=generation, trainer=join.trainer)
        return None

    def formed(self, generation: int) -> Form | None:
        """The answer to the Join of `generation`, if it has come. Raises Fenced if that is over."""
        if self.target > generation:
            raise Fenced(self.target, self.reason)
        return self._form
