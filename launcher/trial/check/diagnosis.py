"""Judges the comparisons of two uninterrupted runs and a run with kills, and finds the lost variables. No I/O.

The first uninterrupted run is the reference. A value other than a weight, a buffer or optimizer state is *volatile* if
it differs in the second run at any step on any rank. Examples are wall-clock times and unused generators. Volatile
values are not compared further.

In a *noisy* script the weights are volatile too, as with nondeterministic kernels. A new process is then compared with
the one that it has replaced: it must restore the same weights, and get the same batch and loss from them.

Protected state that depends on the noise, but is equal in both uninterrupted runs by chance, can then fail the check.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Final

from holdfast.proto.lost_variables import VariableHistory
from holdfast.proto.trace import BATCH_NAME, GENERATORS_NAME, MEMORY_NAME, TraceRecord, Variable, VariableKind

from ..comparison import Divergence, Pairs, all_differing, compare, paired
from ..record import Run

Trace = Sequence[TraceRecord]
_GLOBAL: Final = f"{GENERATORS_NAME}."
RESULTS: Final = ("weights", "optimizer")
"""Kinds of variables that are a result of training, even if no later step reads them."""
NOISY_LOSS: Final = 0.01
"""Nondeterministic kernels change the loss of equal weights and batches by far less than this fraction."""
REPEATABLE_LOSS: Final = 1e-5
"""The same if the first step's loss has the same bits in both uninterrupted runs, which may be by chance."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LostVariable:
    """A variable whose value in a restarted process differs from its value in the uninterrupted run."""

    key: str
    """Its scope and name, as in TraceRecord.variables."""
    kind: VariableKind
    rank: int
    step: int
    """The step that the process resumed from."""
    unbroken: str | None = None
    restarted: str | None = None
    """`unbroken` and `restarted` hold the two values if they are numbers."""
    own: bool = True
    lasting: bool = True
    """Whether it still differs after the next step. False for a variable that every step overwrites."""
    is_result: bool
    """Whether its loss alone fails the check: weights, optimizer state or a scheduler that differ until the end."""

    @property
    def scope(self) -> str:
        """The function or module that has it; empty for the script's globals."""
        return self.key.partition(":")[0]

    @property
    def name(self) -> str:
        """Its expression in that scope."""
        return self.key.partition(":")[2]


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
    """Whether the weights differ, although both runs had the same first weights, first batch and random numbers."""
    loss_tolerance: float
    """The fraction by which the noise may change a loss that is computed from the same weights and batch."""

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
    """Unprotected weights, optimizers and schedulers that differ from a restart until the end of the run."""
    last_steps: tuple[int, int]
    resumed_from: tuple[int, ...]
    repeats_loss: bool
    """Whether a new process has computed a loss again that its predecessor had computed from the same weights."""

    @property
    def is_equal(self) -> bool:
        """Whether the run with kills equals the uninterrupted run."""
        return not (self.tensors or self.state or self.lost_results) and len(set(self.last_steps)) == 1


def judge_determinism(first: Run, second: Run) -> Determinism:
    """Decide whether the script is deterministic, and find its volatile values."""
    comparison = compare(second, first.history)
    pairs = comparison.pairs
    volatile = all_differing(pairs, lambda record: record.state | record.logged)
    generators = _sources(all_differing(pairs, _generators))
    shared = sorted(name for name in generators if name.startswith(_GLOBAL))
    private = sorted(name.partition(":")[2] for name in generators.difference(shared))
    passes = paired(first.records("backward"), second.records("backward"))
    first_passes = [pair for pair in passes if pair[0].position == (1, 1)]
    has_same_losses = {record.loss == other.loss for record, other in first_passes} == {True}
    has_same_batches = not all_differing(first_passes, lambda record: record.logged)
    is_comparable = first.step_count == second.step_count and has_same_batches
    return Determinism(
        tensors=comparison.tensors,
        last_steps=(first.step_count, second.step_count),
        volatile=frozenset(volatile),
        volatile_variables=frozenset(all_differing(pairs, lambda record: record.variables)),
        unseeded=(*private, *shared),
        is_noisy=comparison.tensors is not None and is_comparable and _is_seeded(first, second, pairs),
        loss_tolerance=REPEATABLE_LOSS if has_same_losses else NOISY_LOSS,
    )


def _generators(record: TraceRecord) -> dict[str, str]:
    """The digests of the global generators, and of those in the script's variables."""
    digests = record.state | record.logged
    generators = {name: digest for name, digest in digests.items() if name.startswith(_GLOBAL)}
    for key, variable in record.variables.items():
        if variable.own and variable.kind == "generator":
            generators[key] = variable.digest
    return generators


def _is_seeded(first: Run, second: Run, all_pairs: Pairs) -> bool:
    """Whether each rank has begun with the same weights, and has drawn from no generator that differs."""
    for rank in {record.rank for record in first.trace}:
        start = _start(first, rank)
        other_start = _start(second, rank)
        if start is None or other_start is None or start.tensors != other_start.tensors:
            return False
        pairs = [pair for pair in all_pairs if pair[0].rank == rank]
        drawn = all_differing(list(pairwise(record for record, _ in pairs)), _generators)
        if _sources(drawn) & _sources(all_differing(pairs[:1], _generators)):
            return False
    return True


def _sources(names: Iterable[str]) -> set[str]:
    """The generators to which names from _generators() belong. The state of a global one has several parts."""
    return {".".join(name.split(".")[:2]) if name.startswith(_GLOBAL) else name for name in names}


def _start(run: Run, rank: int, trainer: int = 1) -> TraceRecord | None:
    """The record from before the first step of the rank's first process."""
    for record in run.trace:
        if (record.event, record.rank, record.trainer, record.incarnation) == ("resume", rank, trainer, 0):
            return record
    return None


def judge_recovery(reference: Run, killed: Run, determinism: Determinism) -> Reproduction:
    """Decide whether the run with kills reproduces the reference, and find the variables that its restarts lost."""
    restarts = [record for record in killed.records("resume") if record.incarnation and record.step]
    restarts.sort(key=lambda record: (record.position, record.rank))
    constant = _constant_numbers(reference)
    comparison = compare(killed, reference.history, ignored=determinism.volatile | constant)
    logged = all_differing(comparison.pairs, lambda record: record.logged)
    logged |= all_differing(comparison.pairs, lambda record: record.state) & constant
    tensors = comparison.tensors
    if determinism.is_noisy:
        tensors = next(_wrong_restarts(restarts, killed, determinism.loss_tolerance), None)
    lost: dict[str, LostVariable] = {}
    for resume in restarts:
        # Once training has diverged every variable differs, so only earlier restarts can show the cause.
        if any(first and (first.trainer, first.step) <= resume.position for first in (tensors, comparison.state)):
            break
        for variable in _lost_at(resume, reference, killed, determinism):
            if variable.key not in lost or variable.lasting > lost[variable.key].lasting:
                lost[variable.key] = variable
    lost |= _idle_schedulers(restarts, killed)
    ranked = _ranked(lost, reference.commits)
    return Reproduction(
        tensors=tensors,
        state=comparison.state,
        logged=tuple(sorted(logged - determinism.volatile)),
        lost=tuple(ranked),
        lost_results=tuple(variable for variable in ranked if variable.is_result),
        last_steps=(reference.step_count, killed.step_count),
        resumed_from=_resumed_from(killed),
        repeats_loss=any(_repeated_loss(resume, killed) for resume in restarts),
    )


def _constant_numbers(reference: Run) -> set[str]:
    """Find numbers in `run.memory` that are constant in an uninterrupted run, such as restarts or elapsed minutes."""
    values: dict[str, set[str]] = {}
    for record in reference.commits:
        for name, digest in record.state.items():
            values.setdefault(name, set()).add(digest)
    constant = {name: digests.pop() for name, digests in values.items() if len(digests) == 1}
    return {name for name, digest in constant.items() if name.startswith(f"{MEMORY_NAME}.") and _number(digest)}


def _resumed_from(killed: Run) -> tuple[int, ...]:
    firsts: dict[tuple[int, int], int] = {}
    for record in killed.commits:
        if record.incarnation:
            firsts.setdefault((record.rank, record.incarnation), record.step)
    return tuple(sorted({step - 1 for step in firsts.values()}))


def _base(resume: TraceRecord, run: Run) -> TraceRecord | None:
    """An earlier process's last record of the step that this one has restored."""
    for record in reversed(run.commits):
        if (record.position, record.rank) == (resume.position, resume.rank) and record.incarnation < resume.incarnation:
            return record
    return None


def _repeated_loss(resume: TraceRecord, killed: Run) -> tuple[TraceRecord, TraceRecord] | None:
    """The backward pass after the restored step, in an earlier process and in this one."""
    base = _base(resume, killed)
    following = ((resume.trainer, resume.step + 1), resume.rank)
    passes = [record for record in killed.records("backward") if (record.position, record.rank) == following]
    before = [record for record in passes if base and record.incarnation == base.incarnation]
    after = [record for record in passes if record.incarnation == resume.incarnation]
    return (before[-1], after[0]) if before and after else None


def _wrong_restarts(restarts: Trace, killed: Run, tolerance: float) -> Iterator[Divergence]:
    """Yield the differences between a process and its replacement that no nondeterministic kernel explains."""
    for resume in restarts:
        base = _base(resume, killed)
        if base and (names := [name for name, bits in base.tensors.items() if resume.tensors.get(name) != bits]):
            yield Divergence(resume.trainer, resume.step, resume.rank, tuple(names))
        if (passes := _repeated_loss(resume, killed)) and (name := _other_input(*passes, tolerance)):
            yield Divergence(resume.trainer, resume.step + 1, resume.rank, (name,))


def _other_input(before: TraceRecord, after: TraceRecord, tolerance: float) -> str | None:
    """What shows that two backward passes from the same weights had different inputs."""
    if BATCH_NAME in before.logged.keys() & after.logged.keys() and before.logged != after.logged:
        return "the batch"
    if before.loss is None or after.loss is None or not math.isfinite(before.loss):
        return None
    is_close = math.isclose(before.loss, after.loss, rel_tol=tolerance, abs_tol=tolerance / 100)
    return None if is_close else f"the loss ({after.loss:.6g} instead of {before.loss:.6g})"


def _lost_at(resume: TraceRecord, reference: Run, killed: Run, determinism: Determinism) -> Iterator[LostVariable]:
    """The variables that one new process lacks."""
    exact = not determinism.is_noisy
    base = _base(resume, reference if exact else killed)
    start = _start(killed, resume.rank, resume.trainer)
    later = [record for record in killed.commits if record.rank == resume.rank and record.position > resume.position]
    pairs = paired(reference.commits, [record for record in later if record.incarnation >= resume.incarnation])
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
        yield LostVariable(
            key=key,
            kind=was.kind,
            rank=resume.rank,
            step=resume.step,
            unbroken=_number(was.digest),
            restarted=_number(now.digest) if now else None,
            own=was.own,
            lasting=replace(history, later=steps[:1]).lasts(exact=repeatable),
            is_result=_is_result(was, *steps[-1]) and history.lasts(exact=repeatable),
        )


def _is_result(variable: Variable, unbroken: Variable | None, restarted: Variable | None) -> bool:
    """Whether it matters that a variable ends differently. A script may rebuild a scheduler at the restored step."""
    if unbroken is None or restarted is None:
        return False
    if _is_unprotected_scheduler(variable):
        return _progress(unbroken) != _progress(restarted)
    return variable.kind in RESULTS


def _is_unprotected_scheduler(variable: Variable) -> bool:
    return variable.kind == "scheduler" and variable.own and not variable.covered


def _progress(scheduler: Variable) -> int | str:
    return scheduler.digest if scheduler.last_epoch is None else scheduler.last_epoch


def _idle_schedulers(restarts: Trace, killed: Run) -> dict[str, LostVariable]:
    """The script's unprotected schedulers that have not stepped before the last restart, as in a long first epoch.

    No restart has reset them yet, but a later one would. One that the setup has run may be finished.
    """
    resume = restarts[-1] if restarts else None
    if resume is None or not resume.by_script:
        return {}
    base = _base(resume, killed)
    start = _start(killed, resume.rank, resume.trainer)
    if base is None or start is None:
        return {}
    found = {}
    for key, was in base.variables.items():
        if not _is_unprotected_scheduler(was) or was.is_unrelated or key not in start.variables:
            continue
        if _progress(was) == _progress(start.variables[key]) and (was.last_epoch or 0) <= 1:
            found[key] = LostVariable(key=key, kind=was.kind, rank=resume.rank, step=resume.step, is_result=True)
    return found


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
