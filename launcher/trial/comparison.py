"""Compares a run with the results of a reference run. No I/O.

    Run, History ──▶ compare() ──▶ the losses, the data, the final state and, with digests, the state after each step

Invariant: every difference counts, unless a recovery that is inexact by design precedes it. A job that calls itself
inexact is compared all the same. With digests, so is every execution of a step, even if a later recovery discards it.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

from holdfast.proto.trace import TraceRecord, differing_names

from .record import History, Position, Run, position_of

Digests = Callable[[TraceRecord], Mapping[str, object]]
Pairs = Sequence[tuple[TraceRecord, TraceRecord]]


@dataclass(frozen=True, slots=True)
class Divergence:
    """The first step at which values differ, with their names on the lowest affected rank."""

    trainer: int
    step: int
    rank: int
    names: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """What was compared with a reference, and what differs."""

    steps: list[Position]
    """The steps whose losses were compared."""
    final_tensors: int
    differences: list[str]
    """In the losses, the data and the final state, as sentences."""
    other_end: str
    """For a finished run: a sentence if its trainings have ended at other steps than the reference's."""
    pairs: Pairs
    """The steps that have digests in both runs."""
    tensors: Divergence | None
    state: Divergence | None

    def covers(self, step: int) -> bool:
        """Whether it shows anything about the job after `step`."""
        return self.final_tensors > 0 or any(compared > step for _, compared in self.steps)


def compare(run: Run, reference: History, ignored: Collection[str] = ()) -> Comparison:
    """Compare what both runs have, except for the protected values in `ignored`."""
    history = run.history
    until = run.inexact_from
    keys = sorted(history.losses.keys() & reference.losses.keys(), key=position_of)
    keys = [key for key in keys if until is None or position_of(key) < until]
    differences = list(_differences_in_recovery(run))
    if wrong := next((key for key in keys if history.losses[key] != reference.losses[key]), ""):
        losses = f"loss {history.losses[wrong]!r}, the reference {reference.losses[wrong]!r}"
        differences.append(f"step {position_of(wrong)[1]} has {losses}")
    if any(ours != theirs for ours, theirs in zip(history.ledgers, reference.ledgers, strict=False)):
        differences.append("the hash of the data differs from the reference's: a sample was skipped or trained twice")
    names = [name for name in history.final if name in reference.final and until is None]
    if unequal := [name for name in names if not _are_alike({*history.final[name]}, {*reference.final[name]})]:
        which = f"{len(unequal)} of {len(names)} tensors, such as {unequal[0].split(':', 2)[2]}"
        differences.append(f"the final state differs from the reference's in {which}")
    pairs = paired(reference.commits, history.commits)
    return Comparison(
        steps=[*map(position_of, keys)],
        final_tensors=len(names),
        differences=differences,
        other_end=_other_end(history, reference),
        pairs=pairs,
        tensors=first_divergence(pairs, lambda record: record.tensors),
        state=first_divergence(pairs, lambda record: record.state, ignored),
    )


def _differences_in_recovery(run: Run) -> Iterator[str]:
    """Yield the differences that show without a reference. The first computation of a redone step is wrong."""
    until = run.inexact_from
    for found in (event["differs"] for event in run.events if "differs" in event and until is None):
        yield f"the job has found that step {found['step']} differs after a recovery, in: {', '.join(found['parts'])}"
    if run.events_named("step_redone", "replicas_differ"):
        return
    first: dict[str, float] = {}
    for key, loss in run.losses():
        if until is not None and position_of(key) >= until:
            return
        if first.setdefault(key, loss) != loss:
            yield f"step {position_of(key)[1]} had loss {first[key]!r}, and {loss!r} when it was repeated"
            return


def _are_alike(ours: set[int], theirs: set[int]) -> bool:
    """A Trainer that has lost a replica lacks that one's buffers."""
    return ours <= theirs or theirs <= ours


def _other_end(history: History, reference: History) -> str:
    ours = set(map(position_of, history.final))
    theirs = set(map(position_of, reference.final))
    if not (ours and theirs) or ours == theirs:
        return ""
    return f"the job has ended after step {max(ours)[1]}, and the reference after step {max(theirs)[1]}"


def paired(reference: Sequence[TraceRecord], records: Sequence[TraceRecord]) -> Pairs:
    """Pair each record with the reference's last record of the same rank and step, reference first."""
    known = {(record.position, record.rank): record for record in reference}
    return [(known[key], record) for record in records if (key := (record.position, record.rank)) in known]


def all_differing(pairs: Pairs, digests: Digests) -> set[str]:
    """The names that differ in any pair."""
    return {name for record, other in pairs for name in differing_names(digests(record), digests(other))}


def first_divergence(pairs: Pairs, digests: Digests, ignored: Collection[str] = ()) -> Divergence | None:
    """The first pair that differs in a name that is not `ignored`."""
    for record, other in pairs:
        if names := [name for name in differing_names(digests(record), digests(other)) if name not in ignored]:
            return Divergence(record.trainer, record.step, record.rank, tuple(names))
    return None


def has_same_bits(run: Run, reference: Run) -> tuple[bool, str]:
    """Whether a finished run has exactly the reference's results, and a line that says so."""
    found = compare(run, reference.history)
    if problem := next(iter(found.differences[::-1]), found.other_end):
        return False, f"NOT EQUAL: {problem}"
    if not found.final_tensors:
        return False, "NOT EQUAL: the runs have no final state to compare"
    return True, f"BIT-IDENTICAL: all {found.final_tensors} tensors of weights and optimizer state"
