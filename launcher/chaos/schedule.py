"""Which fault hits whom when: drawn from a seed, or read from a trace. Pure.

    seed, kinds, interval, burst, racks ──▶ plan_faults() ──┬──▶ PlannedFault ...
    CSV, an event record, a chaos report ──▶ read_trace() ──┘

Not here: how a fault is done (inject.py). Invariant: the same arguments give the same faults.
"""

from __future__ import annotations

import csv
import json
import math
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from holdfast.proto.errors import ConfigError
from holdfast.proto.faults import FaultKind

ORDERED: Final = tuple(member.lower() for member in FaultKind.__members__)
"""Faults that end a rank's process; its agent or the rank itself does them."""
OF_RANKS: Final = (*ORDERED, "slow")
OF_DISKS: Final = ("disk-full", "slow-disk")
PRELOADED: Final = (*OF_DISKS, "clock-step")
"""Faults that need the library of preload.c in the job's processes."""
HOST_LOSSES: Final = ("host-kill", "power-off", "partition")
KINDS: Final = (*OF_RANKS, *PRELOADED, "fd-full", *HOST_LOSSES)
TOGETHER_S: Final = 0.05
"""Faults of one kind that a trace has within this time are one burst."""


@dataclass(frozen=True, slots=True)
class PlannedFault:
    """One fault, `wait_s` after the one before. `targets` are ranks for the kinds OF_RANKS, else hosts."""

    wait_s: float
    kind: str
    targets: tuple[int, ...]
    hold_s: float = 0.0
    """How long it lasts, if it is of a kind that is undone."""

    def __str__(self) -> str:
        what = "rank" if self.kind in OF_RANKS else "host"
        held = "" if self.kind in ORDERED else f" for {self.hold_s:.1f} s"
        return f"{self.kind} {what} {','.join(map(str, self.targets))}{held}"


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultMix:
    """What faults are drawn from."""

    kinds: Sequence[str] = ("kill",)
    mean_s: float = 5.0
    poisson: bool = False
    """Intervals are exponential; else uniform between half and one and a half `mean_s`."""
    burst: int = 1
    rack_size: int = 1
    hold_s: float = 5.0


def plan_faults(seed: int, mix: FaultMix, *, ranks: int, hosts: int) -> Iterator[PlannedFault]:
    """Faults without end. Kinds come in shuffled rounds, so that a short run has every one of them."""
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
    try:
        rows = list(_from_json(text, hold_s) if text.lstrip().startswith("{") else _from_csv(text, hold_s))
    except (KeyError, TypeError, ValueError, IndexError, csv.Error):
        raise ConfigError("it is neither CSV, nor an event record, nor a report of holdfast chaos --json") from None
    if not rows:
        raise ConfigError("it has no faults")
    faults, before_s = list[PlannedFault](), 0.0
    for at_s, kind, target, held_s in sorted(rows):
        if kind not in KINDS:
            raise ConfigError(f"no fault kind {kind!r}; one of {', '.join(KINDS)}")
        if not all(math.isfinite(number) and number >= 0 for number in (at_s, target, held_s)):
            raise ConfigError(f"{kind} at {at_s:g} s: times and targets are numbers from 0 up")
        if faults and faults[-1].kind == kind and at_s - before_s <= TOGETHER_S:
            last = faults.pop()
            faults.append(PlannedFault(last.wait_s, kind, tuple(sorted({*last.targets, target})), last.hold_s))
        else:
            faults.append(PlannedFault(round((at_s - before_s) / speedup, 3), kind, (target,), held_s))
            before_s = at_s
    return faults


def events_in(text: str) -> list[dict[str, Any]]:
    """The events of a record; a line that a crash or a full disk has torn is left out."""
    found = []
    for line in text.splitlines():
        try:
            found.append(json.loads(line))
        except ValueError:
            continue
    return [event for event in found if isinstance(event, dict) and "event" in event]


def _from_csv(text: str, hold_s: float) -> Iterator[tuple[float, str, int, float]]:
    for number, row in enumerate(csv.reader(text.splitlines(), skipinitialspace=True), 1):
        if not row or row[0].startswith(("#", "seconds")):
            continue
        try:
            yield float(row[0]), row[1], int(row[2]), float(row[3]) if row[3:] and row[3] else hold_s
        except (ValueError, IndexError):
            raise ConfigError(f"line {number} is not seconds,kind,target[,hold] as in 12.5,kill,3") from None


def _from_json(text: str, hold_s: float) -> Iterator[tuple[float, str, int, float]]:
    events = events_in(text)
    for one in [] if events else json.loads(text)["faults"]:
        fault = one["fault"]
        for target in fault["targets"]:
            yield float(one["at_s"]), str(fault["kind"]), int(target), float(fault["hold_s"])
    began = next((event["time"] for event in events if event["event"] == "formed"), 0.0)
    for event in events:
        at_s = max(0.0, event["time"] - began)
        if event["event"] == "rank_lost":
            yield at_s, "kill", int(event["rank"]), hold_s
        elif event["event"] == "host_lost":
            yield at_s, "power-off" if "silent" in event["reason"] else "host-kill", int(event["host"]), hold_s
