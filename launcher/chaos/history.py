"""The losses and the final state of a run, and their comparison with those of another.

    the ranks' records (proto/probe.py), the event record ──▶ History ──▶ compare() ──▶ Comparison

Invariant: every difference is a violation, unless a recovery that is inexact by design precedes it. A job that calls
itself inexact is compared all the same.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from holdfast.proto.probe import ProbeRecord
from holdfast.proto.recovery.fallback import INEXACT

from ..check.command import complete_lines

Events = Sequence[Mapping[str, Any]]
Position = tuple[int, int]
"""The number of a script's training, and a step of it."""


def read_records(folder: Path) -> list[ProbeRecord]:
    """The records of all processes, in the order of their times."""
    lines = [line for path in folder.glob("*.jsonl") for line in complete_lines(path)]
    records = [ProbeRecord.decode(line) for line in lines if line.count('"rank":') == 1]  # A full disk tears lines.
    return sorted(records, key=lambda record: record.time_s)


def position_of(key: str) -> Position:
    """The position of a key of a History."""
    trainer, step, *_ = key.split(":")
    return int(trainer), int(step)


@dataclass(slots=True)
class History:
    """The results of a run."""

    losses: dict[str, float] = field(default_factory=dict)
    """By "trainer:step": the last loss that the lowest rank with any losses has computed."""
    ledgers: list[int] = field(default_factory=list)
    """For each finished Trainer, a hash of the data of all its steps in order."""
    final: dict[str, list[int]] = field(default_factory=dict)
    """By "trainer:step:name": the distinct checksums of a tensor's copies at the end of a training."""

    @staticmethod
    def of(records: Sequence[ProbeRecord], events: Events) -> History:
        """Collect the results from a job's records."""
        ledgers = list(dict.fromkeys(event["ledger"] for event in events if event["event"] == "trained"))
        return History(dict(_losses(records)), ledgers, _final(records))


def _losses(records: Sequence[ProbeRecord]) -> Iterator[tuple[str, float]]:
    lowest: dict[int, int] = {}
    for record in records:
        if record.loss is not None:
            lowest[record.trainer] = min(record.rank, lowest.get(record.trainer, record.rank))
    for record in records:
        if record.loss is not None and (not record.world_size or record.rank == lowest[record.trainer]):
            yield f"{record.trainer}:{record.step}", record.loss


def _final(records: Sequence[ProbeRecord]) -> dict[str, list[int]]:
    newest = {(record.trainer, record.rank): record for record in records if record.tensors}
    checksums = defaultdict(set)
    for record in newest.values():
        where = f" on rank {record.rank}" if record.world_size > 1 else ""
        for name, checksum in record.tensors.items():
            checksums[f"{record.trainer}:{record.step}:{name}{where}"].add(checksum)
    return {key: sorted(found) for key, found in checksums.items()}


def inexact_from(records: Sequence[ProbeRecord], events: Events) -> Position | None:
    """The first step after an approximated stage, or after a change in the number of a script's ranks."""
    recoveries = [event for event in events if event["event"] in ("recovery", "repartition")]
    approximated = {event["generation"] for event in recoveries if event["sources"].keys() & set(INEXACT)}
    first_size: dict[int, int] = {}
    for record in records:
        is_resized = first_size.setdefault(record.trainer, record.world_size) != record.world_size
        if is_resized or record.generation >= min(approximated, default=record.generation + 1):
            return record.trainer, record.step
    return None


def broken_by_recovery(records: Sequence[ProbeRecord], events: Events) -> Iterator[str]:
    """Yield the differences that show without a reference. The first computation of a redone step is wrong."""
    until = inexact_from(records, events)
    first: dict[str, float] = {}
    for found in (event["differs"] for event in events if "differs" in event and until is None):
        yield f"the job has found that step {found['step']} differs after a recovery, in: {', '.join(found['parts'])}"
    is_redone = any(event["event"] in ("step_redone", "replicas_differ") for event in events)
    for key, loss in () if is_redone else _losses(records):
        if until is not None and position_of(key) >= until:
            return
        if first.setdefault(key, loss) != loss:
            yield f"step {position_of(key)[1]} had loss {first[key]!r}, and {loss!r} when it was repeated"
            return


def restores_nothing(events: Events) -> bool:
    """Whether there were recoveries, and each has started the training again."""
    steps = [event["resume_step"] for event in events if event["event"] == "recovery"]
    return bool(steps) and not any(steps)


@dataclass(frozen=True, slots=True)
class Comparison:
    """What was compared with a reference, and what differs."""

    steps: list[Position]
    tensors: int
    differences: list[str]

    def covers(self, step: int) -> bool:
        """Whether it shows anything about the job after `step`."""
        return self.tensors > 0 or any(compared > step for _, compared in self.steps)


def compare(history: History, reference: History, until: Position | None = None) -> Comparison:
    """Compare what both runs have, before the step `until`."""
    keys = sorted(history.losses.keys() & reference.losses.keys(), key=position_of)
    keys = [key for key in keys if until is None or position_of(key) < until]
    differences = []
    if wrong := next((key for key in keys if history.losses[key] != reference.losses[key]), ""):
        losses = f"loss {history.losses[wrong]!r}, the reference {reference.losses[wrong]!r}"
        differences.append(f"step {position_of(wrong)[1]} has {losses}")
    if any(ours != theirs for ours, theirs in zip(history.ledgers, reference.ledgers, strict=False)):
        differences.append("the hash of the data differs from the reference's: a sample was skipped or trained twice")
    names = [name for name in history.final if name in reference.final and until is None]
    if unequal := [name for name in names if not _are_alike({*history.final[name]}, {*reference.final[name]})]:
        which = f"{len(unequal)} of {len(names)} tensors, such as {unequal[0].split(':', 2)[2]}"
        differences.append(f"the final state differs from the reference's in {which}")
    return Comparison([*map(position_of, keys)], len(names), differences)


def _are_alike(ours: set[int], theirs: set[int]) -> bool:
    """A Trainer that has lost a replica lacks that one's buffers."""
    return ours <= theirs or theirs <= ours


def other_end(history: History, reference: History) -> str:
    """Describe a finished run whose trainings have ended at other steps than the reference's. Empty if none has."""
    ours = set(map(position_of, history.final))
    theirs = set(map(position_of, reference.final))
    if not (ours and theirs) or ours == theirs:
        return ""
    return f"the job has ended after step {max(ours)[1]}, and the reference after step {max(theirs)[1]}"
