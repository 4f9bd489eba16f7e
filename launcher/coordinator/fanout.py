"""A Form as each rank is told it: what concerns that rank, and no list of all others. Pure.

    Form(members, ...) ──▶ told(form) ──▶ rank -> its own source, whoever takes state from it, new addresses

Most ranks are told the very same: whoever is not named has its state in its own memory, or needs nothing
of anybody who is told. So a message does not grow with the number of ranks. Invariants:

* a rank that is to send state, or to get it, finds both ends in its message;
* if stages are rebuilt from others, every rank knows every source: all have a part in it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from math import inf
from typing import Any

from holdfast.proto.codec import envelope, to_proto
from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.messages import Addresses, Form, Join, Participant
from holdfast.proto.recovery.fallback import INEXACT


def told(form: Form) -> Iterator[tuple[int, Any]]:
    """Each of its ranks, and its message. Of what all are told one message is made, which the others are copies of."""
    concerned = _concerned(form.members)
    common = concerned.pop(-1)
    both = replace(form, members=common, spans=spans(form.ranks), addresses={})
    message = envelope(pb.RankOrder, both)
    # Protobuf merges messages that are concatenated: each address is encoded once, not once for each who needs it.
    shared, links = message.SerializeToString(), form.links or {}
    addresses = {rank: form.addresses[rank] for rank in frozenset[int]().union(*links.values())}
    entries = {rank: pb.RankOrder(form={"addresses": {rank: at}}).SerializeToString() for rank, at in addresses.items()}
    for member in form.members:
        mine, wanted = concerned.get(member.rank, ()), links.get(member.rank, ())
        if not mine and not wanted:
            yield member.rank, message
            continue
        own = pb.RankOrder.FromString(b"".join([shared, *map(entries.__getitem__, wanted)]))
        for one in mine:
            own.form.members.append(to_proto(one))
        yield member.rank, own


def _concerned(members: Iterable[Participant]) -> dict[int, tuple[Participant, ...]]:
    """Rank -> the participants that it must know of; -1: those that all must."""
    moved = [member for member in members if member.source.rung != "live"]
    if any(member.source.rung in INEXACT for member in moved):
        return {-1: tuple(members)}
    found: dict[int, tuple[Participant, ...]] = {-1: ()}
    for member in moved:
        for rank in {member.rank, member.source.peer} - {-1}:
            found[rank] = (*found.get(rank, ()), member)
    # That one only has its step ready tells all that they tell it what the barrier told.
    ready = next((member for member in moved if member.source.rung == "ready"), None)
    if ready is not None:
        found[-1] = (ready,)
        found[ready.rank] = tuple(member for member in found[ready.rank] if member is not ready)
    return found


def spans(ranks: Iterable[int]) -> tuple[int, ...]:
    """First and last of each run of ascending numbers."""
    found: list[int] = []
    for rank in ranks:
        if found and rank == found[-1] + 1:
            found[-1] = rank
        else:
            found += [rank, rank]
    return tuple(found)


def links(joins: Mapping[int, Join]) -> dict[int, frozenset[int]]:
    """Rank -> those whose addresses it is told: one of the two named the other, and the address is new to it.

    A new process knows nobody, others it. Ranks that are told none are left out.
    """
    since = {rank: joined.address_since or inf for rank, joined in joins.items()}
    newest = max((generation for generation in since.values() if generation < inf), default=0)
    # Of two ranks of which neither is one of these, each knows where the other is: after one loss that is nearly all.
    new = {rank for rank, joined in joins.items() if since[rank] == inf or joined.last_form < newest}
    found: dict[int, set[int]] = {}
    for rank, joined in joins.items():
        for other in (joins.keys() & joined.links if rank in new else new.intersection(joined.links)) - {rank}:
            if since[other] > joined.last_form:
                found.setdefault(rank, set()).add(other)
            if since[rank] > joins[other].last_form:
                found.setdefault(other, set()).add(rank)
    return {rank: frozenset(others) for rank, others in found.items()}


class AddressBook:
    """Where the ranks of a generation reach each other, and who still asks for it.

    Most of it goes with the Form. Here is what a rank asks for because it talks to others than before, and
    what a coordinator has to hear again that was not there when the generation was formed.
    """

    def __init__(self, generation: int, known: Mapping[int, bytes]) -> None:
        self._generation = generation
        self._known = dict(known)
        self._asked: dict[int, frozenset[int]] = {}

    def on_address(self, rank: int, value: bytes) -> list[Addresses]:
        """A member says where it is. Returns what others have waited for."""
        self._known[rank] = value
        return [answer for asking in list(self._asked) for answer in self._answer(asking)]

    def on_question(self, rank: int, who: Iterable[int]) -> list[Addresses]:
        """A member lacks these addresses."""
        self._asked[rank] = frozenset(who)
        return self._answer(rank)

    def _answer(self, rank: int) -> list[Addresses]:
        known = {other: self._known[other] for other in self._asked[rank] if other in self._known}
        self._asked[rank] -= known.keys()
        if not self._asked[rank]:
            del self._asked[rank]
        return [Addresses(self._generation, known, (rank,))] if known else []
