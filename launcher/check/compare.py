"""Compares the traces of two uninterrupted runs and a run with kills. No I/O.

The first uninterrupted run is the reference. A value other than a weight, a buffer or optimizer state is *volatile* if
it differs in the second run at any step on any rank. Examples are wall-clock times and unused generators. Volatile
values are not compared further. In the run with kills, every execution of a step is compared, including those that a
later recovery discards.

In a *noisy* script the weights are volatile too, as with nondeterministic kernels. As in a drill, a new process is then
compared with the one that it has replaced.

Protected state that depends on the noise, but is equal in both uninterrupted runs by chance, can then fail the check.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Final

from holdfast.proto.lost_variables import VariableHistory
from holdfast.proto.trace import (
    GENERATORS_NAME,
    MEMORY_NAME,
    TraceRecord,
    Variable,
    VariableKind,
    differing_names,
)

Trace = Sequence[TraceRecord]
Digests = Callable[[TraceRecord], Mapping[str, object]]
Pairs = Sequence[tuple[TraceRecord, TraceRecord]]
_GLOBAL: Final = f"{GENERATORS_NAME}."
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
    is_result: bool
    """Whether it holds weights or optimizer state that differ until the end of the run."""


@dataclass(frozen=True, slots=True)
class Determinism:
    """The comparison of the two uninterrupted runs."""

    tensors: Divergence | None
    last_steps: tuple[int, int]
    volatile: frozenset[str]
    volatile_variables: frozenset[str]
    unseeded: tuple[str, ...]
    """Random generators whose state differs."""
    is_noisy: bool
    """Whether the weights differ, although both runs began with the same ones and drew the same random numbers."""

    @property
    def is_equal(self) -> bool:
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
    def is_equal(self) -> bool:
        """Whether the run with kills equals the uninterrupted run."""
        return not (self.tensors or self.state or self.lost_results) and len(set(self.last_steps)) == 1


def commits(trace: Trace) -> list[TraceRecord]:
    """The records of committed steps, ordered by step, rank and incarnation."""
    records = [record for record in trace if record.event == "commit"]
    return sorted(records, key=lambda record: (record.position, record.rank, record.incarnation))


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
    generators = _sources(_all_differing(pairs, _generators))
    shared = sorted(name for name in generators if name.startswith(_GLOBAL))
    private = sorted(name.partition(":")[2] for name in generators.difference(shared))
    tensors = _first_divergence(pairs, lambda record: record.tensors)
    return Determinism(
        tensors=tensors,
        last_steps=(step_count(first), step_count(second)),
        volatile=frozenset(volatile),
        volatile_variables=frozenset(_all_differing(pairs, lambda record: record.variables)),
        unseeded=(*private, *shared),
        is_noisy=tensors is not None and step_count(first) == step_count(second) and _is_seeded(first, second),
    )


def _generators(record: TraceRecord) -> dict[str, str]:
    """The digests of the global generators, and of those in the script's variables."""
    digests = record.state | record.logged
    generators = {name: digest for name, digest in digests.items() if name.startswith(_GLOBAL)}
    for key, variable in record.variables.items():
        if variable.own and variable.kind == "generator":
            generators[key] = variable.digest
    return generators


def _is_seeded(first: Trace, second: Trace) -> bool:
    """Whether each rank has begun with the same weights, and has drawn from no generator that differs."""
    for rank in {record.rank for record in first}:
        start = _start(first, rank)
        other_start = _start(second, rank)
        if start is None or other_start is None or start.tensors != other_start.tensors:
            return False
        pairs = [pair for pair in _pairs(first, second) if pair[0].rank == rank]
        drawn = _all_differing(list(pairwise(record for record, _ in pairs)), _generators)
        if _sources(drawn) & _sources(_all_differing(pairs[:1], _generators)):
            return False
    return True


def _sources(names: Iterable[str]) -> set[str]:
    """The generators to which names from _generators() belong. The state of a global one has several parts."""
    return {".".join(name.split(".")[:2]) if name.startswith(_GLOBAL) else name for name in names}


def _start(trace: Trace, rank: int, trainer: int = 1) -> TraceRecord | None:
    """The record from before the first step of the rank's first process."""
    for record in trace:
        if (record.event, record.rank, record.trainer, record.incarnation) == ("resume", rank, trainer, 0):
            return record
    return None


def compare_recovered(reference: Trace, killed: Trace, determinism: Determinism) -> Reproduction:
    """Decide whether the run with kills reproduces the reference, and find the variables that its restarts lost."""
    pairs = _pairs(reference, killed)
    restarts = [record for record in killed if record.event == "resume" and record.incarnation and record.step]
    restarts.sort(key=lambda record: (record.position, record.rank))
    constant = _constant_numbers(reference)
    state = _first_divergence(pairs, lambda record: record.state, determinism.volatile | constant)
    logged = _all_differing(pairs, lambda record: record.logged)
    logged |= _all_differing(pairs, lambda record: record.state) & constant
    if determinism.is_noisy:
        tensors = _first_wrong_restore(restarts, killed)
    else:
        tensors = _first_divergence(pairs, lambda record: record.tensors)
    lost: dict[str, LostVariable] = {}
    for resume in restarts:
        # Once training has diverged every variable differs, so only earlier restarts can show the cause.
        if any(first and (first.trainer, first.step) <= resume.position for first in (tensors, state)):
            break
        for key, variable in _lost_at(resume, reference, killed, determinism):
            if key not in lost or variable.lasting > lost[key].lasting:
                lost[key] = variable
    ranked = _ranked(lost, commits(reference))
    return Reproduction(
        tensors=tensors,
        state=state,
        logged=tuple(sorted(logged - determinism.volatile)),
        lost=tuple(ranked),
        lost_results=tuple(variable for variable in ranked if variable.is_result),
        last_steps=(step_count(reference), step_count(killed)),
        resumed_from=_resumed_from(killed),
    )


def _pairs(reference: Trace, other: Trace) -> Pairs:
    """Pair each commit of `other` with the reference's commit of the same rank and step, reference first."""
    known = {(record.position, record.rank): record for record in commits(reference)}
    return [(known[key], record) for record in commits(other) if (key := (record.position, record.rank)) in known]


def _all_differing(pairs: Pairs, digests: Digests) -> set[str]:
    return {name for record, other in pairs for name in differing_names(digests(record), digests(other))}


def _first_divergence(pairs: Pairs, digests: Digests, ignored: Collection[str] = ()) -> Divergence | None:
    for record, other in pairs:
        if names := [name for name in differing_names(digests(record), digests(other)) if name not in ignored]:
            return Divergence(record.trainer, record.step, record.rank, tuple(names))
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


def _base(resume: TraceRecord, trace: Trace) -> TraceRecord | None:
    """An earlier process's last record of the step that this one has restored."""
    for record in reversed(commits(trace)):
        if (record.position, record.rank) == (resume.position, resume.rank) and record.incarnation < resume.incarnation:
            return record
    return None


def _first_wrong_restore(restarts: Trace, killed: Trace) -> Divergence | None:
    for resume in restarts:
        base = _base(resume, killed)
        if base is not None and (names := base.unrestored_in(resume)):
            return Divergence(resume.trainer, resume.step, resume.rank, tuple(names))
    return None


def _lost_at(
    resume: TraceRecord, reference: Trace, killed: Trace, determinism: Determinism
) -> Iterator[tuple[str, LostVariable]]:
    """The variables that one new process lacks, with their keys."""
    exact = not determinism.is_noisy
    base = _base(resume, reference if exact else killed)
    start = _start(killed, resume.rank, resume.trainer)
    later = [record for record in killed if record.rank == resume.rank and record.incarnation >= resume.incarnation]
    pairs = _pairs(reference, [record for record in later if record.position > resume.position])
    if base is None or not pairs:
        return
    for key, was in base.variables.items():
        now = resume.variables.get(key)
        steps = [(unbroken.variables.get(key), restarted.variables.get(key)) for unbroken, restarted in pairs]
        history = VariableHistory(
            initial=start.variables.get(key) if start else None, base=was, resumed=now, later=steps
        )
        repeatable = key not in determinism.volatile_variables
        if (exact and not repeatable) or not history.is_read or not history.is_lost(repeatable=repeatable):
            continue
        if now is None and not _is_missing_attribute(key, was, resume.variables):
            continue  # a variable that is assigned in the loop body
        if now is not None and now == steps[0][0]:
            continue  # already set for the next step
        scope, _, name = key.partition(":")
        variable = LostVariable(
            scope=scope,
            name=name,
            kind=was.kind,
            rank=resume.rank,
            step=resume.step,
            unbroken=_number(was.digest),
            restarted=_number(now.digest) if now else None,
            own=was.own,
            lasting=replace(history, later=steps[:1]).lasts(exact=repeatable),
            is_result=was.kind in RESULTS and None not in steps[-1] and history.lasts(exact=repeatable),
        )
        yield key, variable


def _ranked(lost: Mapping[str, LostVariable], reference: Trace) -> list[LostVariable]:
    """Sort by likelihood: first variables that stay different, belong to user code, and change during training."""

    def unlikeliness(key: str) -> tuple[bool, ...]:
        variable = lost[key]
        values = {record.variables.get(key) for record in reference if record.rank == variable.rank}
        return not variable.lasting, not variable.own, len(values) == 1, variable.kind in ("value", "tensor")

    return [lost[key] for key in sorted(lost, key=unlikeliness)]


def _is_missing_attribute(key: str, variable: Variable, variables: Mapping[str, Variable]) -> bool:
    """Whether the object exists, but lacks this attribute."""
    owner = variables.get(key.rpartition(".")[0])
    return owner is not None and variable.kind in ("value", "tensor", "generator", *RESULTS) and not key.endswith("]")


def _number(digest: str) -> str | None:
    return None if digest.startswith("#") else digest
