"""Compares the traces of two uninterrupted runs and a run with kills. No I/O.

The first uninterrupted run is the reference. A value other than a weight, a buffer or optimizer state is *volatile* if
it differs in the second run at any step on any rank. Examples are wall-clock times and unused generators. Volatile
values are not compared further. In the run with kills, every execution of a step is compared, including those that a
later recovery discards.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from holdfast.proto.trace import GENERATORS_NAME, MEMORY_NAME, UNREAD, TraceRecord, Variable, VariableKind

Trace = Sequence[TraceRecord]
Digests = Callable[[TraceRecord], Mapping[str, Any]]
RESULTS: Final = ("weights", "optimizer")
"""Kinds of variables that are a result of training, even if no later step reads them."""


@dataclass(frozen=True, slots=True)
class Divergence:
    """The first step at which values differ, with their names on the lowest affected rank."""

    trainer: int
    step: int
    rank: int
    names: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class LostVariable:
    """A variable whose value in a restarted process differs from its value in the uninterrupted run."""

    scope: str
    name: str
    kind: VariableKind
    rank: int
    step: int
    """The step that the process resumed from."""
    unbroken: str | None
    restarted: str | None
    """`unbroken` and `restarted` hold the two values if they are numbers."""
    own: bool
    lasting: bool
    """Whether it still differs after the next step. False for a variable that every step overwrites."""

    @property
    def key(self) -> str:
        """The variable's key in TraceRecord.variables."""
        return f"{self.scope}:{self.name}"


@dataclass(frozen=True, slots=True)
class Determinism:
    """The comparison of the two uninterrupted runs."""

    tensors: Divergence | None
    last_steps: tuple[int, int]
    volatile: frozenset[str]
    volatile_variables: frozenset[str]
    unseeded: tuple[str, ...]
    """Random generators whose state differs."""

    @property
    def holds(self) -> bool:
        """Whether both runs trained identically."""
        return self.tensors is None and len(set(self.last_steps)) == 1


@dataclass(frozen=True, slots=True)
class Reproduction:
    """The comparison of the run with kills and the reference."""

    tensors: Divergence | None
    state: Divergence | None
    logged: tuple[str, ...]
    """Values that differ but do not affect the verdict."""
    lost: tuple[LostVariable, ...]
    """Most likely cause first."""
    lost_results: tuple[LostVariable, ...]
    """Unprotected weights and optimizers that differ from a restart until the end of the run."""
    last_steps: tuple[int, int]
    resumed_from: tuple[int, ...]

    @property
    def holds(self) -> bool:
        """Whether the run with kills equals the uninterrupted run."""
        return not (self.tensors or self.state or self.lost_results) and len(set(self.last_steps)) == 1


def commits(trace: Trace) -> list[TraceRecord]:
    """The records of committed steps, ordered by step, rank and incarnation."""
    found = [record for record in trace if record.event == "commit"]
    return sorted(found, key=lambda record: (record.position, record.rank, record.incarnation))


def step_count(trace: Trace) -> int:
    """The number of steps that all ranks have committed, over all of a script's Trainers."""
    reached: dict[int, dict[int, int]] = {}
    for record in commits(trace):
        reached.setdefault(record.trainer, {})[record.rank] = record.step
    return sum(min(steps.values()) for steps in reached.values())


def compare_unbroken(first: Trace, second: Trace) -> Determinism:
    """Decide whether the script is deterministic, and find its volatile values."""
    pairs = _pairs(first, second)
    volatile = _all_differing(pairs, lambda record: record.state | record.logged)
    variables = _all_differing(pairs, lambda record: record.variables)
    kinds = {name: one.kind for record, _ in pairs[:1] for name, one in record.variables.items() if one.own}
    shared = {name.split(".")[1] for name in volatile if name.startswith(f"{GENERATORS_NAME}.")}
    private = {name.partition(":")[2] for name in variables if kinds.get(name) == "generator"}
    return Determinism(
        tensors=_first_divergence(pairs, lambda record: record.tensors),
        last_steps=(step_count(first), step_count(second)),
        volatile=frozenset(volatile),
        volatile_variables=frozenset(variables),
        unseeded=(*sorted(private), *(f"{GENERATORS_NAME}.{name}" for name in sorted(shared))),
    )


def compare_recovered(reference: Trace, killed: Trace, determinism: Determinism) -> Reproduction:
    """Decide whether the run with kills reproduces the reference, and find the variables that its restarts lost."""
    pairs, volatile = _pairs(reference, killed), determinism.volatile
    constant = _constant_numbers(reference)
    tensors = _first_divergence(pairs, lambda record: record.tensors)
    state = _first_divergence(pairs, lambda record: record.state, volatile | constant)
    logged = _all_differing(pairs, lambda record: record.logged) | (
        _all_differing(pairs, lambda record: record.state) & constant
    )
    resumes = {(one.rank, one.incarnation, one.trainer): one for one in killed if one.event == "resume"}
    # Once training has diverged every variable differs, so only earlier restarts can show the cause.
    diverged = min(((one.trainer, one.step) for one in (tensors, state) if one is not None), default=None)
    before = [one for one in resumes.values() if one.step and (diverged is None or one.position < diverged)]
    lost: dict[str, LostVariable] = {}
    for resume in sorted(before, key=lambda record: (record.position, record.rank)):
        for one in _lost_at(resume, pairs, reference, determinism.volatile_variables):
            if (known := lost.get(one.key)) is None or one.lasting > known.lasting:
                lost[one.key] = one
    ranked = _ranked(lost.values(), reference)
    return Reproduction(
        tensors=tensors,
        state=state,
        logged=tuple(sorted(logged - volatile)),
        lost=tuple(ranked),
        lost_results=tuple(one for one in ranked if one.kind in RESULTS and _never_recovers(one, pairs)),
        last_steps=(step_count(reference), step_count(killed)),
        resumed_from=_resumed_from(killed),
    )


Pairs = Sequence[tuple[TraceRecord, TraceRecord]]


def _pairs(reference: Trace, other: Trace) -> Pairs:
    """Pair each commit of `other` with the reference's commit of the same rank and step, reference first."""
    known = {(record.position, record.rank): record for record in commits(reference)}
    return [(known[key], record) for record in commits(other) if (key := (record.position, record.rank)) in known]


def _differing(one: Mapping[str, Any], other: Mapping[str, Any]) -> list[str]:
    return [name for name in {**one, **other} if one.get(name) != other.get(name)]


def _all_differing(pairs: Pairs, digests: Digests) -> set[str]:
    return {name for one, other in pairs for name in _differing(digests(one), digests(other))}


def _first_divergence(pairs: Pairs, digests: Digests, ignored: Collection[str] = ()) -> Divergence | None:
    for one, other in pairs:
        if names := [name for name in _differing(digests(one), digests(other)) if name not in ignored]:
            return Divergence(one.trainer, one.step, one.rank, tuple(names))
    return None


def _constant_numbers(reference: Trace) -> set[str]:
    """Find numbers in `run.memory` that are constant in an uninterrupted run, such as restarts or elapsed minutes."""
    values: dict[str, set[str]] = {}
    for record in commits(reference):
        for name, digest in record.state.items():
            values.setdefault(name, set()).add(digest)
    constant = {name: digests.pop() for name, digests in values.items() if len(digests) == 1}
    return {name for name, digest in constant.items() if name.startswith(f"{MEMORY_NAME}.") and _number(digest)}


def _resumed_from(killed: Trace) -> tuple[int, ...]:
    firsts: dict[tuple[int, int], int] = {}
    for record in commits(killed):
        if record.incarnation:
            firsts.setdefault((record.rank, record.incarnation), record.step)
    return tuple(sorted({step - 1 for step in firsts.values()}))


def _lost_at(resume: TraceRecord, pairs: Pairs, reference: Trace, volatile: Collection[str]) -> Iterator[LostVariable]:
    """The variables that differ when one process resumes."""
    expected = next((one for one in reference if (one.position, one.rank) == (resume.position, resume.rank)), None)
    process = resume.rank, resume.incarnation
    following = next((pair for pair in pairs if (pair[1].rank, pair[1].incarnation) == process), None)
    if expected is None or following is None:
        return
    for key, was in expected.variables.items():
        now = resume.variables.get(key)
        if key in volatile or was.digest == UNREAD or (now is not None and now.digest in (was.digest, UNREAD)):
            continue
        if now is None and not _is_missing_attribute(key, was, resume.variables):
            continue  # a variable that is assigned in the loop body
        then, restarted = (record.variables.get(key) for record in following)
        if now is not None and now == then:
            continue  # already set for the next step
        scope, _, name = key.partition(":")
        values = _number(was.digest), _number(now.digest) if now is not None else None
        yield LostVariable(scope, name, was.kind, resume.rank, resume.step, *values, was.own, then != restarted)


def _ranked(lost: Iterable[LostVariable], reference: Trace) -> list[LostVariable]:
    """Sort by likelihood: first variables that stay different, belong to user code, and change during training."""

    def unlikeliness(one: LostVariable) -> tuple[bool, ...]:
        values = {record.variables.get(one.key) for record in reference if record.rank == one.rank}
        return not one.lasting, not one.own, len(values) == 1, one.kind in ("value", "tensor")

    return sorted(lost, key=unlikeliness)


def _is_missing_attribute(key: str, variable: Variable, variables: Mapping[str, Variable]) -> bool:
    """Whether the object exists, but lacks this attribute."""
    owner = variables.get(key.rpartition(".")[0])
    return owner is not None and variable.kind in ("value", "tensor", "generator", *RESULTS) and not key.endswith("]")


def _never_recovers(lost: LostVariable, pairs: Pairs) -> bool:
    """Whether the variable differs at every later step. A scratch copy of the weights matches again once refilled."""
    later = [(one.variables.get(lost.key), other.variables.get(lost.key)) for one, other in _after(pairs, lost)]
    return bool(later) and None not in later[-1] and all(one != other for one, other in later)


def _after(pairs: Pairs, lost: LostVariable) -> Iterable[tuple[TraceRecord, TraceRecord]]:
    """Return the later steps of the variable's rank, starting with the process that lost the variable."""
    own = [pair for pair in pairs if pair[1].rank == lost.rank]
    firsts = [other.incarnation for _, other in own if other.step == lost.step + 1]
    return [pair for pair in own if pair[1].incarnation >= max(firsts, default=0) and pair[1].step > lost.step]


def _number(digest: str) -> str | None:
    return None if digest.startswith("#") else digest
