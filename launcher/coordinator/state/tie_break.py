"""Decides which half of a job continues, if its hosts share a rendezvous file. No I/O.

    exactly half of the votes ─▶ Claim ─▶ appended to the shared log (rpc/tie_log.py) ─▶ that half has a quorum
                                       └▶ refused, because the other half was first

Two halves that share a host exclude each other as any two quorums do, so the log decides only between those that share
none. A candidate claims after its half has promised, and a leader as soon as the other half is silent. Invariants:

* A granted claim counts only while all of its live hosts are reachable.
* A leader gives up its claim before it publishes the next epoch, which lets either half win the next tie.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from enum import Enum
from typing import Final

from holdfast.proto.messages.agent import Term

from ...messages import Host

Stamp = tuple[Term, int]
"""A term, and an epoch within it (`ClusterState.tie_epoch`)."""
RETRY_NS: Final = 500_000_000


@dataclass(frozen=True, slots=True)
class Claim:
    """A half's request for the casting vote."""

    side: frozenset[str]
    """The liveness ports of its voters."""
    stamp: Stamp
    """When it uses the vote."""
    known: Stamp
    """That of its newest cluster state. Claims from before that have been given up."""


class Verdict(Enum):
    """The log's answer to a claim."""

    GRANTED = "granted"
    REFUSED = "refused"
    UNAVAILABLE = "unavailable"


def excludes(earlier: Claim, claim: Claim) -> bool:
    """Whether a granted claim rules out a new one: its half may have continued without the claimant's knowledge."""
    return earlier.side.isdisjoint(claim.side) and earlier.stamp >= claim.known


def side_of(hosts: Iterable[Host], numbers: Collection[int]) -> frozenset[str]:
    """Identify the hosts with these numbers in a way that survives their renumbering."""
    return frozenset(host.liveness_port for host in hosts if host.index in numbers)


class Claimant:
    """One coordinator's requests to the log. Only one is in flight, because the file system may hang."""

    def __init__(self) -> None:
        self._claim: Claim | None = None
        self._verdict: Verdict | None = Verdict.UNAVAILABLE  # None while a request is in flight
        self._retry_ns = 0

    def request(self, now_ns: int, claim: Claim) -> list[Claim]:
        """Return the claim if it should be sent now."""
        if self._verdict is None:
            return []
        if claim == self._claim and (self._verdict is not Verdict.UNAVAILABLE or now_ns < self._retry_ns):
            return []
        self._claim = claim
        self._verdict = None
        return [claim]

    def on_verdict(self, now_ns: int, verdict: Verdict) -> None:
        """Record the answer to the request in flight."""
        self._verdict = verdict
        self._retry_ns = now_ns + RETRY_NS

    def verdict(self, claim: Claim) -> Verdict | None:
        """The answer to that claim, if it is the newest and has one."""
        return self._verdict if claim == self._claim else None
