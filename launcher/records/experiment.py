"""Joins an experiment's launches, whose logs event_log.claim() has numbered, into the model of one run.

Generations are numbered through, so the steps that a later launch repeats count as rolled back. Earlier launches are
moved in time to close the gaps, so a wait in a queue is not wall time, and the newest launch keeps its clock.
A branch's ancestors count only for its curves and its story.
"""

import math
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from holdfast.proto.errors import ConfigError

from .files import EVENTS, LOGS, RunRecords, logs_of
from .model import Launch, RunModel


def experiment_of(events: Path) -> Path | None:
    """The experiment's folder, if this is the event log of its newest launch."""
    logs = events.absolute().parent
    return logs.parent if events.name == EVENTS and re.fullmatch(rf"{LOGS}(-\d+)?", logs.name) else None


def launches_of(newest: RunRecords) -> list[RunRecords]:
    """Read the launches of a run's experiment, oldest first. Any other run is its only launch."""
    if experiment_of(newest.events[0]) is None:
        return [newest]
    paths = [path for path in newest.events[0].parent.glob(f"{EVENTS}.*") if path.suffix[1:].isdecimal()]
    recorded = []
    for path in paths:
        records = RunRecords([path])
        try:
            if records.refresh().wall_s:
                recorded.append(records)
        except ConfigError:  # A damaged log of one launch must not cost all later ones their report.
            newest.model.damaged += 1
    return [*sorted(recorded, key=lambda records: records.model.start), newest]


def joined(newest: RunRecords, now: float) -> RunModel:
    """The model of all launches of a run's experiment, or else the run's own. Raises ConfigError."""
    if (folder := experiment_of(newest.events[0])) is None:
        return newest.model
    launches = launches_of(newest)
    whole = RunModel()
    start = newest.model.start - sum(records.model.wall_s for records in launches[:-1])
    for records in launches:
        _append(whole, records, shift_s=start - records.model.start)
        whole.launches.append(_described(records, whole, now if records is newest else math.inf))
        start += records.model.wall_s
    whole.job = folder.resolve().name
    whole.damaged = sum(records.model.damaged for records in launches)
    if ancestors := _ancestors(launches):
        whole.with_ancestors = RunModel()
        for records in (*ancestors, *launches):
            _append(whole.with_ancestors, records, shift_s=0.0)
    return whole


def _ancestors(launches: Sequence[RunRecords]) -> list[RunRecords]:
    """The launches that had led to the checkpoint from which these have branched, as far as they are readable."""
    first = launches[0].model
    if not first.story.parent_checkpoint:
        return []
    checkpoint = Path(first.story.parent_checkpoint)
    folder = checkpoint.parent.parent if re.fullmatch(r"trainer-\d+", checkpoint.parent.name) else checkpoint.parent
    try:
        parent = RunRecords([logs_of(folder) / EVENTS])
        parent.refresh()
        earlier = [records for records in launches_of(parent) if records.model.start < first.start]
    except ConfigError, ValueError:  # The parent may belong to another user.
        return []
    return [*_ancestors(earlier), *earlier] if earlier else []


def _append(whole: RunModel, records: RunRecords, *, shift_s: float) -> None:
    generations = whole.begin_launch()
    for commits in records.commits({}):
        commits["generation"] += generations
        commits["time"] += shift_s
        whole.add_commits(commits)
    for scalars in records.scalars():
        scalars["generation"] += generations
        whole.steps.add_scalars(scalars)
    for event in RunRecords(records.events).new_events():
        event["time"] += shift_s
        if isinstance(event.get("generation"), int):
            event["generation"] += generations
        whole.add_event(event)
    for state in records.model.states.values():
        stop_time = state.stop_time and state.stop_time + shift_s
        whole.add_state(replace(state, time=state.time + shift_s, stop_time=stop_time))


def _described(records: RunRecords, whole: RunModel, now: float) -> Launch:
    """`whole` ends with this launch. Only it has the positions of a later trainer's steps."""
    model = records.model
    segments = whole.steps.segments[len(whole.steps.segments) - len(model.steps.segments) :]
    return Launch(
        job=model.job,
        events=records.events[0].name,
        start=model.start,
        end=model.end,
        outcome=model.outcome(now),
        reason=model.stop_reason or model.exit_reason,
        first_step=min((segment.first for segment in segments), default=None),
        last_step=segments[-1].last if segments else None,
        recoveries=len(model.recoveries),
    )
