"""Turns a Form into one message per rank, containing only what concerns that rank. No I/O.

    Form(members, ...) ──▶ rank_messages(form) ──▶ rank -> its source, the ranks that it supplies, new addresses

Most ranks get the same message. A rank that is not listed in a message has its state in its own memory, or needs
nothing from the recipient, so messages do not grow with the number of ranks. Invariants:

* A rank that must send or receive state finds both ends of the transfer in its message.
* If stages are rebuilt from other stages, every rank gets every source, because all of them take part.
* Every rank can tell whether any rank has a source that needs a collective.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import groupby
from math import inf
from typing import Any, Final

from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.messages.rank import Addresses, Form, Join, Participant
from holdfast.proto.net.codec import envelope, to_proto
from holdfast.proto.recovery.fallback import INEXACT

_COLLECTIVE_SOURCES: Final = ("ready", "disk")
"""If one rank has such a source, all ranks exchange the step's barrier result, or which tensors are non-finite."""


def rank_messages(form: Form) -> Iterator[tuple[int, Any]]:
    """Yield each rank with its message. The common part is built once, and individual messages are copies of it."""
    concerned = _concerned(form.members)
    common = concerned.pop(-1)
    both = replace(form, members=common, spans=spans(form.ranks), addresses={})
    message = envelope(pb.RankOrder, both)
    # Protobuf merges concatenated messages, so each address is encoded once instead of once per recipient.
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
    """Rank -> the participants that its message must list. Key -1 holds those that every message must list."""
    moved = [member for member in members if member.source.kind != "live"]
    if any(member.source.kind in INEXACT for member in moved):
        return {-1: tuple(members)}
    found: dict[int, tuple[Participant, ...]] = {-1: ()}
    for member in moved:
        for rank in {member.rank, member.source.peer} - {-1}:
            found[rank] = (*found.get(rank, ()), member)
    for kind in _COLLECTIVE_SOURCES:
        if (first := next((member for member in moved if member.source.kind == kind), None)) is not None:
            found[-1] += (first,)
            found[first.rank] = tuple(member for member in found[first.rank] if member is not first)
    return found


def spans(ranks: Iterable[int]) -> tuple[int, ...]:
    """The first and last number of each run of consecutive ranks."""
    found: list[int] = []
    for rank in ranks:
        if found and rank == found[-1] + 1:
            found[-1] = rank
        else:
            found += [rank, rank]
    return tuple(found)


def host_spans(members: Iterable[Participant]) -> dict[int, int]:
    """See Form.host_spans."""
    return {next(run).rank: host for host, run in groupby(members, key=lambda member: member.host)}


def links(joins: Mapping[int, Join]) -> dict[int, frozenset[int]]:
    """Rank -> the ranks whose addresses it is sent. Ranks that are sent none are left out.

    A rank is sent an address if either of the two ranks listed the other as a link, and the address is new to it. A new
    process has no addresses, and no other rank has its address.
    """
    since = {rank: joined.of_trainer.address_since or inf for rank, joined in joins.items()}
    newest = max((generation for generation in since.values() if generation < inf), default=0)
    # Two ranks outside this set already have each other's addresses. After one loss, that is nearly all pairs.
    new = {rank for rank, joined in joins.items() if since[rank] == inf or joined.of_trainer.last_form < newest}
    found: dict[int, set[int]] = {}
    for rank, joined in joins.items():
        for other in (
            joins.keys() & joined.of_trainer.links if rank in new else new.intersection(joined.of_trainer.links)
        ) - {rank}:
            if since[other] > joined.of_trainer.last_form:
                found.setdefault(rank, set()).add(other)
            if since[rank] > joins[other].of_trainer.last_form:
                found.setdefault(other, set()).add(rank)
    return {rank: frozenset(others) for rank, others in found.items()}


class AddressBook:
    """The addresses of a generation's ranks, and the open requests for them.

    Most addresses are sent with the Form. A rank asks for more when it starts to communicate with other ranks than
    before. A coordinator that took over after the generation was formed must first receive the addresses again.
    """

    def __init__(self, generation: int, known: Mapping[int, bytes]) -> None:
        self._generation = generation
        self._known = dict(known)
        self._asked: dict[int, frozenset[int]] = {}

    def on_address(self, rank: int, value: bytes) -> list[Addresses]:
        """Record a member's address. Returns the answers to requests that were waiting for it."""
        self._known[rank] = value
        return [answer for asking in list(self._asked) for answer in self._answer(asking)]

    def on_question(self, rank: int, who: Iterable[int]) -> list[Addresses]:
        """Answer a member's request for these addresses, as far as they are known."""
        self._asked[rank] = frozenset(who)
        return self._answer(rank)

    def _answer(self, rank: int) -> list[Addresses]:
        known = {other: self._known[other] for other in self._asked[rank] if other in self._known}
        self._asked[rank] -= known.keys()
        if not self._asked[rank]:
            del self._asked[rank]
        return [Addresses(self._generation, known, (rank,))] if known else []
