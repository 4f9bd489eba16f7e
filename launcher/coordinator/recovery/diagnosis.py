"""Explains a job that makes no progress: groups the ranks that are at the same place, and names the odd one. No I/O."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Final

from holdfast.proto.messages.stalls import RankStall

NAMED_MAX: Final = 4
"""How many ranks of a group, groups, and links the text names."""
GROUPS_MAX: Final = 16
"""How many groups the event log describes."""
_USUAL_CALLS: Final = ("run", "backward", "forward")
"""Between groups of the same size, the one that is in a training step is not the odd one."""
_SUSPICION: Final = ("debugged", "busy", "idle", "sleeping", "waiting")
"""A rank may be waiting for one whose activity comes earlier in this order."""
_ADJECTIVES: Final = {"waiting": "", "debugged": "in a debugger ", "idle": "blocked "}

RankGroup = Sequence[RankStall]


@dataclass(frozen=True, slots=True)
class HangDiagnosis:
    """Where the ranks of a stalled job are."""

    groups: Sequence[RankGroup]
    """The likeliest cause first, and the ranks that only wait for it last."""
    links: Sequence[tuple[int, int]]
    """The sender and the receiver of each stuck transfer."""
    text: str

    @property
    def odd(self) -> list[RankStall]:
        """The ranks that are not where most are. A stuck transfer explains any difference."""
        return [] if self.links else [stall for group in self.groups[:-1] for stall in group]

    @property
    def place(self) -> tuple[str, str]:
        """The line and the call that are to blame, which identify the hang after a restart."""
        where = self.groups[0][0].whereabouts
        return where.line, where.call

    def with_stack(self) -> str:
        """The text, and below it the stack of the first odd rank."""
        return "\n".join([self.text, *(self.odd[0].whereabouts.stack if self.odd else ())])

    def fields(self) -> dict[str, object]:
        """The diagnosis as plain values, for the event log and `holdfast status`."""
        groups = [
            {
                "ranks": [stall.rank for stall in group],
                "activity": group[0].activity,
                "stack": list(group[0].whereabouts.stack),
                "collectives": [asdict(one) for one in group[0].whereabouts.collectives],
            }
            for group in _first_and_last(self.groups, GROUPS_MAX)
        ]
        links = [{"sender": sender, "receiver": receiver} for sender, receiver in self.links]
        suspects = sorted(stall.rank for stall in self.odd)
        return {"diagnosis": self.text, "suspects": suspects, "links": links, "groups": groups}


def diagnose(stalls: Collection[RankStall], hosts: Mapping[int, str]) -> HangDiagnosis:
    """Diagnose the ranks of a job. `hosts` maps each rank to the name of its host."""
    by_place: dict[object, list[RankStall]] = {}
    for stall in sorted(stalls, key=lambda stall: stall.rank):
        by_place.setdefault(_place(stall), []).append(stall)
    groups = sorted(by_place.values(), key=_usualness)
    links = stuck_links(stalls)
    pairs = sorted({tuple(sorted(link)) for link in links})  # a link that drops packets also drops acknowledgements
    parts = [
        f"the transfer between {_ranks([one], hosts)} and {_ranks([other], hosts)} is stuck"
        for one, other in pairs[:NAMED_MAX]
    ]
    *odd, usual = _first_and_last(groups, NAMED_MAX)
    for group in odd:
        subject = _ranks([stall.rank for stall in group], hosts)
        parts.append(f"{subject} {_predicate(group)}{_difference(group[0], usual[0])}")
    subject = f"the other {len(usual)} ranks" if odd else f"all {len(usual)} ranks"
    if len(usual) == 1 or len(groups) > NAMED_MAX:
        subject = _ranks([stall.rank for stall in usual], hosts)
    parts.append(f"{subject} {_predicate(usual, usual=True)}")
    return HangDiagnosis(groups, links, "; ".join(parts))


def stuck_links(stalls: Collection[RankStall]) -> list[tuple[int, int]]:
    """The pairs of waiting ranks of which the first has sent data that has not reached the second."""
    waiting = {stall.rank: stall.whereabouts for stall in stalls if stall.whereabouts.waiting_s}
    senders: dict[int, list[int]] = {}
    links = set()
    for rank, where in waiting.items():
        for connection in where.backlogged:
            senders.setdefault(connection, []).append(rank)
        for peer, count in where.sent.items():
            if peer in waiting and count > waiting[peer].received.get(rank, 0):
                links.add((rank, peer))
    for rank, where in waiting.items() if senders else ():
        for connection in senders.keys() & where.connections:
            links |= {(sender, rank) for sender in senders[connection] if sender != rank}
    return sorted(links)


def is_mismatched(stalls: Collection[RankStall]) -> bool:
    """Whether two ranks have started different operations as the same collective, which can never complete."""
    started = {
        (one.group, one.number, one.name)
        for stall in stalls
        for one in stall.whereabouts.collectives
        if one.number and not one.done
    }
    return len({(group, number) for group, number, _ in started}) < len(started)


def _first_and_last(groups: Sequence[RankGroup], count: int) -> list[RankGroup]:
    return [*groups[:-1][: count - 1], groups[-1]]


def _place(stall: RankStall) -> object:
    where = stall.whereabouts
    if stall.activity == "busy":
        return stall.activity  # Its line is one sample of many.
    return stall.activity, where.line, where.call, _collective(stall)


def _collective(stall: RankStall) -> str:
    """The collective that a rank waits in. Those of a Trainer's own transport say nothing about the script."""
    where = stall.whereabouts
    return str(where.pending or "") if stall.activity == "waiting" and not where.interruptible else ""


def _usualness(group: RankGroup) -> tuple[int, int, bool, int]:
    first = group[0]
    return _SUSPICION.index(first.activity), len(group), first.whereabouts.call in _USUAL_CALLS, first.step


def _ranks(ranks: Sequence[int], hosts: Mapping[int, str]) -> str:
    names = list(dict.fromkeys(hosts[rank] for rank in ranks))
    return f"{_listed('rank', ranks)} ({_listed('host', names)})"


def _listed(noun: str, items: Sequence[object]) -> str:
    more = f" and {len(items) - NAMED_MAX} more" if len(items) > NAMED_MAX else ""
    return f"{noun}{'s' * (len(items) > 1)} {', '.join(map(str, items[:NAMED_MAX]))}{more}"


def _predicate(group: RankGroup, *, usual: bool = False) -> str:
    first = group[0]
    where = first.whereabouts
    verb = "are" if len(group) > 1 else "is"
    call = f"{where.call}()" if where.call else ""
    if usual and first.activity == "waiting":
        verb = "wait" if len(group) > 1 else "waits"
        call = _collective(first) or call
    adjective = _ADJECTIVES.get(first.activity, f"{first.activity} ")
    line = f"at {where.line}" if where.line else "at an unknown line"
    return f"{verb} {adjective}{call and f'in {call} '}{line}"


def _difference(odd: RankStall, usual: RankStall) -> str:
    """The collective of an odd rank, unless its call and line already show how it differs."""
    where = odd.whereabouts
    collective = _collective(odd)
    is_plain = collective.partition(" ")[0] == where.call and where.line != usual.whereabouts.line
    return f" ({collective})" if collective and not is_plain else ""
