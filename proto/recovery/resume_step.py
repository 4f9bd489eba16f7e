"""Decides which step a generation resumes from, based on the reports of its members. No I/O.

    reports: live step, steps held by each host's snapshot manager;
    reachable: the steps that parity can rebuild                ──▶ decide_resume ──▶ Resume | Impossible

Presumed commit: step s counts when every piece of the state after s exists somewhere. The job can therefore resume from
s if one of these holds for each *replica set* (the ranks that host the same layers):

* A member is live at s. The others copy its state, unless they form no group, or load their own snapshot.
* Every member's snapshot of s is complete on some host. Each of n replicas snapshots 1/n of the state.
* The missing snapshots can be rebuilt from parity on other hosts.
* A checkpoint on disk has s, and all members can read it.

The newest such step wins, so no rank redoes more than necessary, and a step that some rank has applied is either kept
by all or redone by all. Invariants:

* Every rank can reach the chosen step exactly.
* The chosen step is never newer than the newest reported step.
* The same reports give the same result, in any order.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby

from ..ids import NO_STEP
from ..messages.rank import LIVE, Join, Source


@dataclass(frozen=True, slots=True)
class Resume:
    """Resume from the state after `step`. With `fresh`, no rank has any state, so the initial state is used."""

    step: int
    fresh: bool = False
    sources: Mapping[int, Source] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Impossible:
    """No step is complete. `missing` lists the ranks without a source for the `newest` step; `why` may add detail."""

    newest: int
    missing: tuple[int, ...]
    why: str = ""


Reachable = Mapping[int, frozenset[int]]
"""Slot -> steps that other hosts hold, or can decode from what they hold."""


def held_everywhere(reports: Sequence[Join], reachable: Reachable) -> dict[int, frozenset[int]]:
    """Slot -> steps that any host holds or can rebuild."""
    return united([reachable, *(report.held for report in reports)])


def united(holdings: Iterable[Reachable]) -> dict[int, frozenset[int]]:
    """Slot -> the union of its steps in all `holdings`."""
    held: dict[int, frozenset[int]] = {}
    for one, _ in groupby(holdings):  # the ranks of a host mostly report the same
        for slot, steps in one.items():
            held[slot] = held[slot] | steps if slot in held else steps
    return held


def with_known_peers(joins: dict[int, Join]) -> dict[int, Join]:
    """No rank can restore another once a Trainer's replicas differ. A replacement does not know that when it joins."""
    if not any(joined.of_trainer.replicas_differ for joined in joins.values()):
        return joins
    return {rank: replace(joined, peers=(rank,)) for rank, joined in joins.items()}


def without_steps(held: Reachable, steps: frozenset[int]) -> Reachable:
    """The holdings as if the snapshots of `steps` did not exist."""
    return {slot: own - steps for slot, own in held.items()} if steps else held


def without_snapshots(joins: dict[int, Join], steps: frozenset[int]) -> dict[int, Join]:
    """The reports as if the snapshots of `steps` did not exist."""
    return {
        rank: replace(
            joined,
            held=without_steps(joined.held, steps),
            before=tuple(replace(before, held=without_steps(before.held, steps)) for before in joined.before),
        )
        for rank, joined in joins.items()
    }


def spreads_under_audit(decision: Resume | Impossible, joins: Mapping[int, Join]) -> bool:
    """Whether a live replica would replace a lost one, which would hide a difference between them from the audit."""
    if not isinstance(decision, Resume) or not any(joined.of_trainer.is_audited for joined in joins.values()):
        return False
    return any(source.kind == "peer" for source in decision.sources.values())


def without_live_states(joins: dict[int, Join]) -> dict[int, Join]:
    """The reports as if every rank were a new process."""
    return {
        rank: replace(
            joined,
            live_step=NO_STEP,
            of_trainer=replace(joined.of_trainer, ready_step=NO_STEP, partial_step=NO_STEP, reported_step=NO_STEP),
        )
        for rank, joined in joins.items()
    }


def ranks_without_source(
    reports: Sequence[Join], step: int, reachable: Reachable, *, solo: bool = False
) -> tuple[int, ...]:
    """The ranks that cannot get the state after `step`. With `solo` there is no group, so replicas cannot help."""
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
    """Choose the cheapest source of the state after `step` for each rank that has one.

    The order is: its own memory, a snapshot on its host (one local copy), a live replica (one transfer), a rebuild from
    other hosts (k transfers), a checkpoint. Replicas are used in turn, so that several lost ranks of one stage do not
    all load from the same survivor.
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
    """The newest step that every rank can reach exactly, or why there is none. With `solo`, each restores alone."""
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


def scripts_own_is_newer(decision: Resume | Impossible, reports: Collection[Join]) -> bool:
    """Whether all ranks have loaded the same checkpoint of the script's, and the job has nothing newer of its own."""
    if not isinstance(decision, Resume) or len({report.of_script.own_step for report in reports}) > 1:
        return False
    return all(0 < decision.step <= report.of_script.outdated_step for report in reports)


def epoch_ends(reports: Collection[Join]) -> set[int]:
    """The steps that may end an epoch. From those, the code after it would lack the variables of the loop's body.

    Only the newest begun step is in doubt: a rank that is past an older one knows whether that has ended an epoch.
    """
    known = {report.of_script.epoch_end for report in reports}
    possible = max(report.of_script.possible_epoch_end for report in reports)
    return {*known, possible} - {0}


def decide_before(
    step: int, reports: Sequence[Join], partition: int, reachable: Reachable, *, anywhere: bool = False
) -> Resume | None:
    """The newest snapshot before `step` that every rank can reach under that partition; None if there is none.

    With `anywhere`, checkpoints count too, and so does the initial state if the ranks have no earlier one.
    """

    def older(held: Reachable) -> dict[int, frozenset[int]]:
        return {slot: frozenset(one for one in steps if one < step) for slot, steps in held.items()}

    def earlier(report: Join) -> Join:
        disk = frozenset(one for one in report.disk if anywhere and one < step)
        return replace(report, live_step=NO_STEP, held=older(report.under(partition)), disk=disk)

    decision = decide_resume(list(map(earlier, reports)), older(reachable))
    return decision if isinstance(decision, Resume) and (anywhere or not decision.fresh) else None
