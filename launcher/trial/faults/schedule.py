"""Fault schedules: the time, kind and targets of each fault, drawn from a seed or read from a trace. No I/O.

    seed, kinds, interval, burst, racks ──▶ plan_faults() ──┬──▶ PlannedFault ...
    CSV, an event record, a chaos report ──▶ read_trace() ──┘

The same arguments always produce the same faults.
"""

import math
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

from holdfast.proto.errors import ConfigError
from holdfast.proto.faults import FaultKind
from holdfast.proto.inputs import limits
from holdfast.proto.inputs.limits import InputError, excerpt
from holdfast.proto.inputs.table import TableRow, read_table
from holdfast.proto.inputs.text import parse_json
from holdfast.proto.inputs.values import parse_duration, parse_number

from ...event_lines import is_record, numbered_events

ORDERED: Final = tuple(kind.name.lower() for kind in FaultKind if kind <= FaultKind.GONE)
"""Faults that terminate a rank's process. The rank or its agent carries them out."""
DIAGNOSED: Final = ("nan", "flip", "device")
"""Faults of a rank's device. The rank carries them out, and the job must record the right diagnosis."""
INSTANT: Final = (*ORDERED, *DIAGNOSED)
"""Faults without a duration."""
OF_RANKS: Final = (*INSTANT, "slow", "storage-pause-kill")
OF_DISKS: Final = ("disk-full", "slow-disk")
PAUSES: Final = ("storage-pause", "storage-pause-kill")
"""Faults that pause a shared folder on all hosts. The second also kills ranks meanwhile."""
PRELOADED: Final = (*OF_DISKS, "clock-step", *PAUSES)
"""Faults that need the library of preload.c in the job's processes."""
HOST_LOSSES: Final = ("host-kill", "power-off", "partition")
KINDS: Final = (*INSTANT, "slow", *PRELOADED, "fd-full", *HOST_LOSSES)
ON_REQUEST: Final = ("gone", *DIAGNOSED, *PAUSES)
"""The kinds that `--kinds all` leaves out. A lost device never comes back, and not every job detects a wrong value."""
TOGETHER_S: Final = 0.05
"""Faults of the same kind within this interval in a trace form one burst."""
_COLUMNS: Final = (("seconds", "second", "time", "at"), ("kind", "fault"), ("target",), ("hold", "duration"))
_Row = tuple[float, str, int, float]
"""Seconds from the start, kind, target, and seconds that the fault lasts."""


@dataclass(frozen=True, slots=True)
class PlannedFault:
    """One fault, `wait_s` after the previous one. `targets` are ranks for the kinds in OF_RANKS, otherwise hosts."""

    wait_s: float
    kind: str
    targets: tuple[int, ...]
    hold_s: float = 0.0
    """Duration of a temporary fault."""

    def __str__(self) -> str:
        what = "rank" if self.kind in OF_RANKS else "host"
        held = "" if self.kind in INSTANT else f" for {self.hold_s:.1f} s"
        return f"{self.kind} {what} {','.join(map(str, self.targets))}{held}"


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultMix:
    """The distribution that faults are drawn from."""

    kinds: Sequence[str] = ("kill",)
    mean_s: float = 5.0
    poisson: bool = False
    """If true, intervals are exponential. Otherwise they are uniform from 0.5 to 1.5 times `mean_s`."""
    burst: int = 1
    rack_size: int = 1
    hold_s: float = 5.0


def plan_faults(seed: int, mix: FaultMix, *, ranks: int, hosts: int) -> Iterator[PlannedFault]:
    """Yield faults indefinitely. Kinds are drawn in shuffled rounds, so that even a short run covers all of them."""
    chance = random.Random(seed)
    while True:
        for kind in chance.sample(mix.kinds, len(mix.kinds)):
            wait_s = mix.mean_s * (chance.expovariate(1.0) if mix.poisson else chance.uniform(0.5, 1.5))
            count, size = ranks if kind in OF_RANKS else hosts, mix.rack_size if kind in HOST_LOSSES else 1
            units = [range(first, min(first + size, count)) for first in range(0, count, size)]
            hit = chance.sample(units, min(len(units), chance.randint(1, mix.burst)))
            targets = tuple(sorted(target for unit in hit for target in unit))
            yield PlannedFault(round(wait_s, 3), kind, targets, round(mix.hold_s * chance.uniform(0.2, 1.8), 3))


def read_trace(text: str, *, hold_s: float, speedup: float = 1.0) -> list[PlannedFault]:
    """The faults of a trace, with the intervals divided by `speedup`. Raises ConfigError.

    `text` is a report of `holdfast chaos --json`, an event record, or CSV: seconds,kind,target[,seconds it lasts].
    """
    is_json = text.lstrip().startswith(("{", "[")) or is_record(text)
    try:
        rows = list(islice(_from_json(text, hold_s) if is_json else _from_csv(text, hold_s), limits.TRACE_ROWS + 1))
    except KeyError, TypeError, ValueError, OverflowError:
        raise ConfigError("expected CSV, an event record, or a report of holdfast chaos --json") from None
    if len(rows) > limits.TRACE_ROWS:
        raise ConfigError(f"the trace has more than the limit of {limits.TRACE_ROWS:,} faults; replay a part of it")
    if not rows:
        raise ConfigError("the trace has no faults")
    bursts: list[tuple[float, str, set[int], float]] = []
    before_s = 0.0
    for at_s, kind, target, held_s in sorted(rows):
        if kind not in KINDS:
            raise ConfigError(f"unknown fault kind {kind!r}; choose from {', '.join(KINDS)}")
        if not all(math.isfinite(number) and number >= 0 for number in (at_s, target, held_s)):
            raise ConfigError(f"{kind} at {at_s:g} s: times and targets must be numbers of at least 0")
        if bursts and bursts[-1][1] == kind and at_s - before_s <= TOGETHER_S:
            bursts[-1][2].add(target)
        else:
            bursts.append((round((at_s - before_s) / speedup, 3), kind, {target}, held_s))
            before_s = at_s
    return [PlannedFault(wait_s, kind, tuple(sorted(targets)), held_s) for wait_s, kind, targets, held_s in bursts]


def _from_csv(text: str, hold_s: float) -> Iterator[_Row]:
    def parse(row: TableRow) -> _Row:
        kind = row.cells["kind"].lower()
        if kind not in KINDS:
            raise InputError(f"unknown fault kind {excerpt(kind)}; choose from {', '.join(KINDS)}")
        target = parse_number(row.decimal("target"))  # Spreadsheets and pandas may write 3 as 3.0.
        if target < 0 or not target.is_integer():
            raise InputError(f"target must be a whole number from 0 up, not {excerpt(row.cells['target'])}")
        held_s = parse_duration(row.decimal("hold"), zero=True) if row.cells["hold"] else hold_s
        return parse_duration(row.decimal("seconds"), zero=True), kind, int(target), held_s

    return read_table(text, _COLUMNS, parse, required=3)


def _from_json(text: str, hold_s: float) -> Iterator[_Row]:
    if not is_record(text):
        for one in parse_json(text)["faults"]:
            fault = one["fault"]
            for target in fault["targets"]:
                yield float(one["at_s"]), str(fault["kind"]), int(target), float(fault["hold_s"])
        return
    events = list(numbered_events(text))
    began = next((_field(number, event, "time") for number, event in events if event["event"] == "formed"), 0.0)
    for number, event in events:
        if event["event"] not in ("rank_lost", "host_lost"):
            continue
        at_s = max(0.0, _field(number, event, "time") - began)
        if event["event"] == "rank_lost":
            yield at_s, "kill", int(_field(number, event, "rank")), hold_s
        elif isinstance(reason := event.get("reason"), str):
            kind = "power-off" if "silent" in reason.lower() else "host-kill"
            yield at_s, kind, int(_field(number, event, "host")), hold_s
        else:
            raise InputError(f"line {number}: host_lost needs a reason")


def _field(number: int, event: dict[str, Any], name: str) -> float:
    """A numeric field of the event in line `number`."""
    try:
        return parse_number(str(event.get(name)))
    except InputError as error:
        raise InputError(f"line {number}: {name}: {error}") from None
