"""A rank's side of the coordinator protocol. No I/O: client.py has the threads and the stream.

    Fence(g) ──▶ Join(g) ──▶ Form(g) ──▶ WhereAre, Restored, Committed, ... ──▶ Goodbye
       ▲ may arrive at any time, and ends every older generation

A coordinator may die at any time, and its successor may know nothing of what it received. Every stream therefore starts
with the rank's identity and status, followed by all messages that still apply. Invariants:

* A Join is resent on every stream until it is answered, since no other live process may know of its generation.
* An order for a generation older than the one that the rank was fenced into has no effect.
* Messages of one generation are not resent in the next, except for Goodbye.

session.py decides when to join and what to report. The messages are defined in proto/messages/rank.py.
"""

from collections.abc import Iterable
from dataclasses import replace

from holdfast.proto.errors import Fenced
from holdfast.proto.messages.bad_steps import StepAudited, StepRedone
from holdfast.proto.messages.fingerprint import Fingerprint
from holdfast.proto.messages.rank import (
    Address,
    Addresses,
    Committed,
    Fence,
    Form,
    Goodbye,
    Hello,
    Join,
    Pace,
    PlannedEnd,
    RankMessage,
    RankOrder,
    Restored,
    RetentionDecision,
)
from holdfast.proto.messages.replicas import ReplicaSums


class RankProtocol:
    """The protocol state of one rank. Not thread-safe."""

    def __init__(self, hello: Hello) -> None:
        """`hello` identifies this process."""
        self._hello = hello
        self._holds: dict[type, RankMessage] = {}  # the newest message of each type
        self._form: Form | None = None
        self.target = 0
        """Newest generation that this rank was fenced into."""
        self.reason = ""
        """The reason why that generation started."""

    @property
    def current(self) -> int:
        """Newest generation that has formed with this rank."""
        return self._hello.generation

    def check(self) -> None:
        """Raise Fenced if the current generation is over."""
        if self.target > self.current:
            raise Fenced(self.target, self.reason)

    def send(self, message: RankMessage) -> None:
        """Record an outgoing message, in case it has to be resent."""
        match message:
            case Join(live_step=step, inexact_since=since):
                self._holds, self._form = {}, None
                self._hello = replace(self._hello, live_step=step, inexact_since=since)
            case Restored() if message.data_changes or message.setting_changes:
                return
            case Restored(inexact_since=since):
                self._hello = replace(self._hello, inexact_since=since)
                return
            case Committed() | Pace() | Fingerprint() | ReplicaSums() | StepAudited():
                return
            case StepRedone(action="continued" | "skipped"):
                return
        self._holds[type(message)] = message

    def opened(self, unsent: Iterable[RankMessage]) -> list[RankMessage]:
        """Return the first messages of a new stream. Of the last stream's `unsent`, only progress reports are kept."""
        holds = [one for one in self._holds.values() if one.generation >= self.target or isinstance(one, Goodbye)]
        progress = [one for one in unsent if isinstance(one, (Restored, Committed, StepRedone, StepAudited))]
        return [self._hello, *holds, *progress]

    def on_order(self, order: RankOrder) -> Fence | Addresses | RetentionDecision | PlannedEnd | None:
        """Handle an order, and return it if the caller must act on it.

        That is the case for the end of the generation, the members' addresses, and snapshot retention decisions.
        """
        join = self._holds.get(Join)
        match order:
            case Fence(generation, reason) if generation > self.target:
                self.target, self.reason = generation, reason
                return order
            case Addresses(generation) | PlannedEnd(generation) if generation == self.current:
                return order
            case RetentionDecision(generation, inexact_since=since) if generation == self.current:
                self._hello = replace(self._hello, inexact_since=since)
                return order
            case Form(generation) if isinstance(join, Join) and join.generation == generation == self.target:
                del self._holds[Join]
                self._form = order
                if join.of_trainer.address:  # a later coordinator will not have seen the Join
                    self._holds[Address] = Address(generation, join.of_trainer.address)
                self._hello = replace(self._hello, generation=generation, trainer=join.trainer)
        return None

    def formed(self, generation: int) -> Form | None:
        """Return the answer to the Join of `generation`, if it has arrived. Raises Fenced if it is superseded."""
        if self.target > generation:
            raise Fenced(self.target, self.reason)
        return self._form
