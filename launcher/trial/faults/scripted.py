"""Faults at exact steps: chooses the kills of a check, and finds faults in a job's event record. No I/O."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Final

from holdfast.proto.faults import FaultKind, ScriptedFault
from holdfast.proto.trace import TraceRecord

from ...records.model import RunModel

KILLS_MAX: Final = 64
STEPS_BEFORE: Final = 3
"""Steps from the first snapshot to the first kill. A recovery may roll back a few steps and needs a snapshot."""
STEPS_AFTER: Final = 2
"""Steps after the last kill, so that its effect can appear."""
PERIODS: Final = (2, 3, 4, 5)
SAVE: Final = "a save by the script"
EPOCH_END: Final = "the end of an epoch"
SHOWN_AS: Final = {"kill": "killed", "segv": "crashed", "hang": "hung", "gone": "device gone"}


def steps_needed(snapshot_every: int = 1) -> int:
    """Return the length of the shortest job in which a kill fits."""
    return snapshot_every + STEPS_BEFORE + STEPS_AFTER


def kills_after_events(commits: Sequence[TraceRecord]) -> dict[str, int | None]:
    """The step of a kill after each event that changes what a restart finds. None if these steps leave no room."""
    seen_at = {SAVE: [record.step for record in commits if record.has_saved]}
    epochs = {record.step: record.epoch for record in commits if record.epoch is not None}
    if epochs:
        seen_at[EPOCH_END] = [step for step, epoch in epochs.items() if epoch > epochs[min(epochs)]]
    every = commits[0].snapshot_every
    last = max(record.step for record in commits) - STEPS_AFTER
    kills: dict[str, int | None] = {}
    for event, steps in seen_at.items():
        step = max(min(steps, default=last) + 1, every + STEPS_BEFORE)
        kills[event] = step if step <= last else None
    return kills


def plan_kills(
    steps: int, count: int, ranks: int, snapshot_every: int = 1, also: Collection[int] = ()
) -> tuple[ScriptedFault, ...]:
    """Plan up to `count` kills, spread over a job of `steps` steps, and one in each of `also`. The ranks take turns.

    State that is reset every few steps is lost only by a kill in the middle of its period. Each kill therefore takes a
    step near its evenly spaced position, preferring one whose remainders modulo PERIODS no other kill has.
    """
    first = snapshot_every + STEPS_BEFORE
    free = list(range(first, steps - STEPS_AFTER + 1))
    span = len(free)
    count = min(count, span, KILLS_MAX - len(also))
    chosen: list[int] = []
    for number in range(count, 0, -1):
        ideal = first - 1 + span * number // count
        near = sorted(free, key=lambda step: (abs(step - ideal), step))[: 2 * max(PERIODS) - 1]
        best = max(near, key=lambda step: _new_remainders(step, chosen))
        chosen.append(best)
        free.remove(best)
    # At "commit" the snapshot of the previous step is complete, so the step to resume from does not depend on timing.
    return tuple(
        ScriptedFault(rank=(ranks - 1 - number) % ranks, kind=FaultKind.KILL, at="commit", step=step)
        for number, step in enumerate(sorted({*chosen, *also}))
    )


def _new_remainders(step: int, chosen: Sequence[int]) -> list[bool]:
    return [all((step - other) % period for other in chosen) for period in PERIODS]


def unfired(kills: Sequence[ScriptedFault], events: Iterable[Mapping[str, Any]]) -> list[ScriptedFault]:
    """The kills for which the event record has no rank that died of SIGKILL."""
    deaths = Counter(one["rank"] for one in events if one["event"] == "rank_lost" and "SIGKILL" in one["reason"])
    missing = []
    for kill in kills:
        deaths[kill.rank] -= 1
        if deaths[kill.rank] < 0:
            missing.append(kill)
    return missing


def survived(model: RunModel, faults: Sequence[tuple[int, str]]) -> tuple[bool, str]:
    """Whether every (rank, kind) of fault was recorded and followed by a committed step, and a line that says so."""
    planned = Counter((rank, SHOWN_AS[kind]) for rank, kind in faults)
    resumed = max((outage.generation for outage in model.outages), default=0)
    fired = Counter((rank, one.kind) for one in model.incidents for rank in one.ranks)
    outlived = Counter((rank, one.kind) for one in model.incidents if one.generation < resumed for rank in one.ranks)
    counted = planned & outlived
    text = f"{counted.total()} of {len(faults)} survived: {', '.join(kind for _, kind in counted) or 'none'}"
    if missing := planned - fired:
        text += f"; DID NOT fire: {', '.join(kind for _, kind in missing)}"
    return counted == planned, text
