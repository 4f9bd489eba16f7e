"""Invariants that can be checked from a job's event record. No I/O.

    event record ──▶ broken_in_record()

Each check returns one line per violation. A record may have gaps, for example after a full disk, so no check requires
an event to be present. comparison.py compares results, and live_job.py checks processes and files.

Under dynamic loss scaling, `nan` and `flip` look like overflows and count as unnoticed. Growing memory use is not
checked here; `holdfast bench campaign cycles` does that.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from holdfast.proto.recovery.fallback import INEXACT

from ..records.model import SPANS
from ..records.summary import percentiles


def broken_in_record(events: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Yield the violations in `events`, which must be in chronological order."""
    newest, incarnations = -1, dict[str, int]()
    for event in events:
        if event["event"] == "formed" and not event["solo"]:
            generation = event["generation"]
            if generation <= newest:
                yield f"generation {generation} was formed after generation {newest}"
            for rank, incarnation in event["members"].items():
                if incarnation < incarnations.get(rank, 0):
                    yield f"generation {generation} has a process of rank {rank} that had been replaced"
            newest, incarnations = max(newest, generation), incarnations | event["members"]
        elif event["event"] in ("recovery", "repartition"):
            generation, resumed, first = event["generation"], event["resume_step"], event["first_step"]
            if first is not None and first <= resumed:
                yield f"generation {generation} resumed from step {resumed} and applied step {first} again"
            if event["exact"] and (sources := set(INEXACT) & event["sources"].keys()):
                yield f"generation {generation} is marked exact but took state from: {', '.join(sorted(sources))}"


def diagnoses(events: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Return the events in which the job blames a device, or explains a bad step that the data did not cause."""
    return [
        event
        for event in events
        if event["event"] == "device_excluded"
        or (event["event"] == "step_redone" and (event["cause"] != "data" or event["action"] == "stopped"))
    ]


def misdiagnosed(kind: str, rank: int, found: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Yield the violations in the diagnoses that followed a fault of kind nan, flip or device on `rank`."""
    fault = f"the {kind} fault on rank {rank}"
    if not found:
        yield f"{fault} went unnoticed: no {'device was excluded' if kind == 'device' else 'step was redone'}"
    for event in found:
        if event.get("rank", rank) != rank:
            yield f"{fault} was blamed on rank {event['rank']}"
        if event["event"] == "device_excluded" and kind != "device":
            yield f"{fault} was transient, but a device was excluded"
        if event["event"] == "step_redone" and kind != "device" and event["cause"] != "transient":
            yield f"{fault} was transient, but step {event['step']} was blamed on the {event['cause']}"


def span_percentiles(events: Sequence[Mapping[str, Any]]) -> dict[str, dict[str, float]]:
    """Median, 99th percentile (nearest rank) and worst of each span of the recoveries, in milliseconds."""
    times = {span: [e[f"{span}_ms"] for e in events if e["event"] == "recovery"] for span in (*SPANS, "total")}
    return {span: percentiles(values) for span, values in times.items() if values}
