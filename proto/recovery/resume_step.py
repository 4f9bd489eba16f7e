"""Which step a generation resumes from, decided as a pure function over what its members report.

    reports: live step, steps held by each host's snapshot manager;
    reachable: what parity gives                                ──▶ decide_resume ──▶ Resume | Impossible

Presumed commit: step s counts when every piece of the state after s exists somewhere, so s can be resumed
from when for each *replica set* (ranks that host the same units)

    some member is live at s     (the others copy it, unless they form no group; or their own snapshot), or
    every owner's snapshot of s is whole on some host (state replicated over n ranks is snapshotted 1/n by each),
    or can be rebuilt there from the parity that other hosts hold,
    or is in a checkpoint on disk that all its members can read.

The newest such step wins: nobody redoes more than needed, and a step that some rank already applied is
either kept by all or redone by all. Nothing here reads a clock or a socket. Invariants:

* the chosen step is one that every rank can reach exactly;
* it is never newer than the newest step that anybody reported;
* same reports, same answer, whatever their order.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby

from ..ids import NO_STEP
from ..messages import LIVE, Join, Source


@dataclass(frozen=True, slots=True)
class Resume:
    """Resume from the state after `step`. `fresh`: nobody has any state, start from the initial one."""

    step: int
    fresh: bool = False
    sources: Mapping[int, Source] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Impossible:
    """No step is complete; `missing` names, for the newest step seen, the ranks without a source; `why`, if something
    is to be said beside that."""

    newest: int
    missing: tuple[int, ...]
    why: str = ""


Reachable = Mapping[int, frozenset[int]]
"""Slot -> steps that can be had from other hosts: held there, or decodable from what is held there."""


def held_everywhere(reports: Sequence[Join], reachable: Reachable) -> dict[int, frozenset[int]]:
    """Slot -> steps that any host holds or can rebuild."""
    return united([reachable, *(report.held for report in reports)])


def united(holdings: Iterable[Reachable]) -> dict[int, frozenset[int]]:
    """Slot -> steps that any of these has."""
    held: dict[int, frozenset[int]] = {}
    for one, _ in groupby(holdings):  # the ranks of a host mostly report the same
        for slot, steps in one.items():
            held[slot] = held[slot] | steps if slot in held else steps
    return held


def ranks_without_source(
    reports: Sequence[Join], step: int, reachable: Reachable, *, solo: bool = False
) -> tuple[int, ...]:
    """Ranks that could not get the state after `step` from anywhere. `solo`: no group, so no replica's memory."""
    held = held_everywhere(reports, reachable)
    live = {report.rank for report in reports if report.live_step == step}
    return tuple(
        sorted(
            report.rank
            for report in reports
            if live.isdisjoint((report.rank,) if solo else report.peers)
            and not all(step in held.get(peer, frozenset()) for peer in report.peers)
            and step not in report.disk
        )
    )


def choose_sources(
    reports: Sequence[Join], step: int, reachable: Reachable, *, solo: bool = False
) -> dict[int, Source]:
    """Cheapest source of the state after `step` for each rank that has one: own memory, a snapshot on its own
    host, a live replica, a rebuild from other hosts, a checkpoint.

    A snapshot costs one copy within a host, a replica's memory a transfer, a rebuild k transfers; replicas are
    taken in turn, so that several losers of one stage do not all load the same survivor.
    """
    live = {report.rank for report in reports if report.live_step == step}
    held = held_everywhere(reports, reachable)
    sources: dict[int, Source] = {}
    for turn, report in enumerate(sorted(reports, key=lambda report: report.rank)):
        if report.rank in live:
            sources[report.rank] = LIVE
        elif all(step in report.held.get(peer, frozenset()) for peer in report.peers):
            sources[report.rank] = Source("snapshot")
        elif not solo and (peers := sorted(live.intersection(report.peers))):
            sources[report.rank] = Source("peer", peers[turn % len(peers)])
        elif all(step in held.get(peer, frozenset()) for peer in report.peers):
            sources[report.rank] = Source("parity")
        else:
            sources[report.rank] = Source("disk")
    return sources


def decide_resume(
    reports: Sequence[Join], reachable: Reachable | None = None, *, solo: bool = False
) -> Resume | Impossible:
    """Newest step that every rank can reach exactly, or why there is none. `solo`: each restores by itself."""
    reachable = reachable or {}
    steps = {report.live_step for report in reports} - {NO_STEP}
    steps |= {step for kept in held_everywhere(reports, reachable).values() for step in kept}
    steps |= {step for report in reports for step in report.disk}
    if not steps:
        return Resume(0, fresh=True)
    for step in sorted(steps, reverse=True):
        if not ranks_without_source(reports, step, reachable, solo=solo):
            return Resume(step, sources=choose_sources(reports, step, reachable, solo=solo))
    newest = max(steps)
    return Impossible(newest, ranks_without_source(reports, newest, reachable, solo=solo))


def decide_before(step: int, reports: Sequence[Join], partition: int, reachable: Reachable) -> Resume | None:
    """The newest snapshot before `step` that every rank can reach under that partition; None if there is none."""

    def older(held: Reachable) -> dict[int, frozenset[int]]:
        return {slot: frozenset(one for one in steps if one < step) for slot, steps in held.items()}

    reports = [replace(one, live_step=NO_STEP, held=older(one.under(partition)), disk=frozenset()) for one in reports]
    decision = decide_resume(reports, older(reachable))
    return decision if isinstance(decision, Resume) and not decision.fresh else None
