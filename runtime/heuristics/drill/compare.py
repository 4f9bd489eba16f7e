"""Decides from one rank's passes over the drill's steps whether a recovery is right. No I/O.

    first pass ──▶ second pass ─┬─ equal, or clearly wrong ──▶ verdict
                                └─ differs for no known reason ──▶ third pass ─┬─ equals the second: state is lost
                                                                               └─ differs again: nondeterministic

A lost variable (proto/lost_variables.py) fails the drill if the repeated steps differ, or if it is a module, an
optimizer or a scheduler. Others are only reported, because nothing shows whether they feed the training or a log.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from holdfast.proto.lost_variables import VariableHistory, digest_of
from holdfast.proto.messages.drill import REPEATED_UPDATES, DrillReport
from holdfast.proto.trace import (
    GENERATORS_NAME,
    IN_LIBRARY,
    KIND_NAMES,
    MEMORY_NAME,
    UNREAD,
    TraceRecord,
    Variable,
    differing_names,
    variable_name,
)

BATCH: Final = "batch"
LOSS: Final = "loss"
"""The keys of TraceRecord.logged."""
LOSS_TOLERANCE: Final = 0.01
"""Nondeterministic kernels change the loss of equal weights and batches by far less than this fraction."""
FIRST_LOSS: Final = "the first loss"
WEIGHTS: Final = "the updated weights and optimizer state"
Steps = Sequence[TraceRecord]


@dataclass(slots=True, kw_only=True)
class Pass:
    """What one process has recorded."""

    start: TraceRecord
    """The variables before its first step."""
    outer: list[str] = field(default_factory=list)
    """The names of those that existed before the outermost loop. The others begin again with each epoch."""
    base: TraceRecord
    """The state at the step that the drill returns to: committed in the first pass, and restored in the others."""
    steps: list[TraceRecord] = field(default_factory=list)
    """The later steps. Only those with an update have state and variables."""

    def encode(self) -> str:
        """The text of a file."""
        return (
            json.dumps(self.outer) + "\n" + "".join(record.encode() for record in (self.start, self.base, *self.steps))
        )

    @staticmethod
    def decode(text: str) -> Pass:
        """Inverse of encode()."""
        outer, *lines = text.splitlines()
        start, base, *steps = map(TraceRecord.decode, lines)
        return Pass(start=start, outer=json.loads(outer), base=base, steps=steps)


@dataclass(frozen=True, slots=True)
class _Lost:
    key: str
    text: str
    own: bool
    lasting: bool
    """Whether it differs after every repeated step."""
    matters: bool
    """Whether its loss alone fails the drill."""
    covered: bool = False


def judge(passes: Sequence[Pass], *, deterministic: bool, by_script: bool) -> DrillReport:
    """Compare the passes so far.

    Args:
        passes: The first pass, and up to two repetitions.
        deterministic: False if the kernels are known not to be, which spares the job a third pass.
        by_script: Whether the script chooses what to protect. Otherwise a framework's integration or a Trainer does.
    """
    if len(passes) == 1:
        return DrillReport(outcome="repeat")
    first, second = passes[:2]
    differing = _differing(first.steps, second.steps)
    lost = _lost(first, second, exact=WEIGHTS not in differing, by_script=by_script)
    difference = _certain_difference(first, second)
    if difference or any(variable.matters for variable in lost):
        return _failed(difference, lost if any(variable.own for variable in lost) else _recreated(first, second) + lost)
    is_traceable = WEIGHTS not in differing and any(variable.own and variable.lasting for variable in lost)
    drifting = _drifting(first.steps, second.steps) if is_traceable else []
    if len(passes) > 2:
        if names := [name for name in drifting if _values(second.steps, name) == _values(passes[2].steps, name)]:
            return _failed(f"the protected state differed ({names[0]})", lost)
        noisy = _differing(second.steps, passes[2].steps)
        # Once the weights differ, whatever depends on them may differ too, and be equal again by chance.
        count = 1 if WEIGHTS in noisy else None
        for part, where in _differing(first.steps[:count], second.steps[:count]).items():
            if part not in noisy and (deterministic or part not in (FIRST_LOSS, WEIGHTS)):
                return _failed(f"{part} differed {where}", lost)
    elif drifting or differing.keys() - (() if deterministic else (WEIGHTS, FIRST_LOSS)):
        return DrillReport(outcome="repeat")
    rebuilt = [variable for variable in _recreated(first, second) if first.base.variables[variable.key].tensors]
    observed = [part for part, read in _PARTS.items() if any(read(first.steps))]
    return DrillReport(
        outcome="passed",
        lost=_marked([variable.key for variable in lost if variable.own and variable.lasting], first.base.variables),
        is_intact=not rebuilt and not any(variable.lasting for variable in lost),
        equal=("the restored state", *(part for part in observed if part not in differing)),
        unrepeatable=tuple(differing),
    )


def is_deterministic(first: Pass, second: Pass) -> bool:
    """Whether the repeated updates have had the same bits."""
    return WEIGHTS not in _differing(first.steps, second.steps)


def loses_only_values(first: Pass, second: Pass) -> bool:
    """Whether every tensor, generator, iterator and stateful object has come back."""
    lost = _lost(first, second, exact=is_deterministic(first, second), by_script=False)
    kinds = {first.base.variables[variable.key].kind for variable in lost if variable.own and variable.lasting}
    return kinds <= {"value", "container"}


def _failed(difference: str, lost: Sequence[_Lost]) -> DrillReport:
    causes = [variable for variable in lost if variable.matters or (difference and variable.own)]
    causes = causes or [variable for variable in lost if not variable.covered]  # A framework's internals always differ.
    return DrillReport(outcome="failed", difference=difference, lost=tuple(variable.text for variable in causes))


# ---- the steps ----------------------------------------------------------------------------------------


def _state(prefix: str) -> Callable[[Steps], list[Mapping[str, str]]]:
    def read(steps: Steps) -> list[Mapping[str, str]]:
        return [{name: text for name, text in step.state.items() if name.startswith(prefix)} for step in steps]

    return read


def _logged(key: str, count: int | None = None) -> Callable[[Steps], list[Mapping[str, str]]]:
    return lambda steps: [{"": step.logged[key]} if key in step.logged else {} for step in steps[:count]]


_PARTS: Final[Mapping[str, Callable[[Steps], Sequence[Mapping[str, str]]]]] = {
    "the batches": _logged(BATCH),
    "the optimizer's settings": _state("param_groups"),
    "the random generators": _state(GENERATORS_NAME),
    FIRST_LOSS: _logged(LOSS, 1),
    WEIGHTS: lambda steps: [step.tensors for step in steps],
}
"""An earlier difference explains the later ones."""


def _differing(steps: Steps, others: Steps) -> dict[str, str]:
    """The parts that differ, each with the first step and value that do."""
    found: dict[str, str] = {}
    for part, read in _PARTS.items():
        for step, before, after in zip(steps, read(steps), read(others), strict=False):
            if names := differing_names(before, after):
                found.setdefault(part, f"in step {step.step} ({names[0]})".removesuffix(" ()"))
    return found


def _drifting(steps: Steps, others: Steps) -> list[str]:
    """The values in the script's protected objects and memory that change in each update, and differ. Times do."""
    names = [name for name in steps[-1].state if name.startswith(MEMORY_NAME) or ".state_dict()" in name]
    changing = [name for name in names if len(set(_values(steps, name))) == REPEATED_UPDATES]
    return [name for name in changing if _values(steps, name) != _values(others, name)]


def _values(steps: Steps, name: str) -> list[str | None]:
    return [step.state.get(name) for step in steps if step.state]


def _certain_difference(first: Pass, second: Pass) -> str:
    """A difference that no nondeterministic kernel explains; empty if there is none."""
    if names := first.base.unrestored_in(second.base):
        return f"the restored state of step {first.base.step} differed ({names[0]})"
    if len(second.steps) < len(first.steps):
        return f"training ended before step {first.steps[len(second.steps)].step}"
    before = first.steps[0]
    after = second.steps[0]
    if before.logged.get(BATCH) != after.logged.get(BATCH):
        return f"step {before.step} got another batch"
    was, now = (float(step.logged.get(LOSS, "nan")) for step in (before, after))
    if math.isfinite(was) and not math.isclose(was, now, rel_tol=LOSS_TOLERANCE, abs_tol=1e-4):
        return f"the loss of step {before.step} was {now:.4g} instead of {was:.4g}"
    return ""


# ---- the variables ------------------------------------------------------------------------------------


def _lost(first: Pass, second: Pass, *, exact: bool, by_script: bool) -> list[_Lost]:
    """The lost variables, most likely cause first. The parts of a lost object are left out."""
    outer = set(first.outer)
    found: list[_Lost] = []
    inside: tuple[str, ...] = ()
    for key, history in _histories(first, second):
        base = history.base
        is_forgotten = base.kind == "scheduler" and base.own and not (base.covered or base.is_unrelated)
        if by_script and is_forgotten and not history.is_trained:  # One that the setup has run may be finished.
            found.append(_Lost(key, _described(key, history), own=True, lasting=True, matters=not base.has_run))
        is_summary = base.covered and base.kind in ("stateful", "iterator")  # Its parts are compared one by one.
        if key.startswith(inside) or is_summary or not history.is_lost():
            continue
        lasting = history.lasts(exact=exact)
        matters = lasting and _is_trained_object(key, history, outer)
        if history.resumed is not None or matters or _is_inside(key, second.start.variables):
            text = _described(key, history)
            found.append(_Lost(key, text, own=base.own, lasting=lasting, matters=matters, covered=base.covered))
            if lasting and base.kind != "container":
                inside += (f"{key}.", f"{key}[")
    return sorted(found, key=lambda lost: (not lost.matters, not lost.lasting))


def _recreated(first: Pass, second: Pass) -> list[_Lost]:
    """Data that training has not changed, but that the new process has built differently. Numbers are mostly times."""
    return [
        _Lost(key, variable_name(key), own=True, lasting=True, matters=False)
        for key, history in _histories(first, second)
        if history.base.own and history.base.digest.startswith("#") and history.is_rebuilt
    ]


def _histories(first: Pass, second: Pass) -> Iterator[tuple[str, VariableHistory]]:
    pairs = zip(first.steps, second.steps, strict=False)
    updates = [(before.variables, after.variables) for before, after in pairs if before.variables and after.variables]
    for key, base in first.base.variables.items():
        later = [(before.get(key), after.get(key)) for before, after in updates]
        initial = first.start.variables.get(key)
        resumed = second.start.variables.get(key)
        history = VariableHistory(initial=initial, base=base, resumed=resumed, later=later)
        if history.is_read and digest_of(initial) != UNREAD:
            yield key, history


def _is_trained_object(key: str, history: VariableHistory, outer: Collection[str]) -> bool:
    """Whether it is a module, an optimizer or a scheduler, other than a copy that the loop makes for a while."""
    base = history.base
    if key not in outer and _holder(key) not in outer:
        return base.own and base.kind == "scheduler" and history.resumed is not None
    return base.is_module or (base.own and base.kind in ("optimizer", "scheduler"))


def _holder(key: str) -> str:
    """The key of the object or container that a variable is in."""
    return key.rpartition("[" if key.endswith("]") else ".")[0]


def _marked(keys: Sequence[str], variables: Mapping[str, Variable]) -> tuple[str, ...]:
    """The names of the user's variables, and then those of libraries."""
    own = _by_holder([key for key in keys if not variables[key].in_library])
    return (*own, *(variable_name(key) + IN_LIBRARY for key in keys if variables[key].in_library))


def _by_holder(keys: Sequence[str]) -> tuple[str, ...]:
    """Names for a short list, in which an object stands for several of its attributes."""
    counts = Counter(holder for holder in map(_holder, keys) if ":" in holder)
    return tuple(dict.fromkeys(variable_name(_holder(key) if counts[_holder(key)] > 1 else key) for key in keys))


def _is_inside(key: str, others: Collection[str]) -> bool:
    holder = _holder(key)
    return bool(holder) and (holder in others or _is_inside(holder, others))


def _described(key: str, history: VariableHistory) -> str:
    base = history.base
    resumed = digest_of(history.resumed) or "#"
    notes = [KIND_NAMES[base.kind]] if base.kind in KIND_NAMES else []
    if not (base.digest.startswith("#") or resumed.startswith("#")):
        notes.append(f"{resumed} instead of {base.digest}")
    if base.covered:
        notes.append("its protected owner must save and load it")
    return f"{variable_name(key)} ({'; '.join(notes)})" if notes else variable_name(key)
