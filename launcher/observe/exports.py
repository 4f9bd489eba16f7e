"""Exports a run as TensorBoard scalars, a Perfetto trace, or CSV.

Each writer takes batches of commits and streams its output, so memory does not grow with the length of the run.
The trace uses the JSON Trace Event Format, which ui.perfetto.dev and chrome://tracing can open.

A trace has no slices within a step. Scalars that are written while the job runs cannot be taken back, so rolled-back
steps then appear twice.
"""

import csv
import json
import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, TextIO

import numpy as np
from numpy.typing import NDArray

from holdfast.proto.errors import ConfigError
from holdfast.proto.lease import StepCommit, StepScalar
from holdfast.proto.log import own_redactor
from holdfast.proto.scalars import GRAD_NORM, LEARNING_RATE, in_order

from ..records.files import RunRecords
from ..records.model import SPANS, RunModel
from ..records.steps import Commits

JOB, RANKS, HOSTS = 1, 2, 3
"""Process ids in the trace."""
STEPS, OUTAGES, NOTICES = 4, 5, 6
"""Thread ids within JOB. Perfetto requires thread ids to be unique across all processes."""
THREADS: Final = 1_000_000


def within(positions: NDArray[np.int64], steps: range) -> NDArray[np.bool_]:
    """Return a mask of the positions that are in `steps`."""
    return (positions >= steps.start) & (positions < steps.stop) & ((positions - steps.start) % steps.step == 0)


def _each(model: RunModel, portions: Iterable[Commits]) -> Iterator[tuple[StepCommit, bool]]:
    """Yield every commit with a flag that is false if it was rolled back."""
    for commits in portions:
        yield from zip(map(StepCommit._make, commits.tolist()), model.steps.kept(commits).tolist(), strict=True)


def _with_scalars(run: RunRecords, portions: Iterable[Commits]) -> Iterator[tuple[StepCommit, bool, dict[str, float]]]:
    """Like _each(), with the commit's scalars. A later generation may have validated a step that was kept."""
    for commits in filter(len, portions):
        own = defaultdict[tuple[int, int, int], dict[str, float]](dict)
        of_kept = defaultdict[tuple[int, int], dict[str, float]](dict)
        for scalars in run.scalars(range(commits["step"].min(), commits["step"].max() + 1)):
            wanted = scalars[np.isin(scalars["step"], commits["step"])]
            for one, kept in zip(map(StepScalar._make, wanted.tolist()), run.model.steps.kept(wanted), strict=True):
                values = of_kept[one.trainer, one.step] if kept else own[one.generation, one.trainer, one.step]
                values[one.name.decode(errors="replace")] = one.value
        for commit, kept in _each(run.model, [commits]):
            place = commit.trainer, commit.step
            yield commit, kept, of_kept[place] if kept else own[commit.generation, *place]


def write_csv(run: RunRecords, portions: Iterable[Commits], file: TextIO) -> None:
    """One row for each commit; `kept` is 0 for a step that was rolled back. A scalar that it lacks is empty."""
    writer = csv.writer(file, lineterminator="\n")
    names = in_order(run.model.steps.newest)
    writer.writerow([*StepCommit._fields, "kept", *names])
    for commit, kept, scalars in _with_scalars(run, portions):
        writer.writerow([*commit, int(kept), *map(scalars.get, names)])


def write_trace(model: RunModel, portions: Iterable[Commits], file: TextIO) -> None:
    """Write steps, recovery spans, and rank and host lifetimes. Times are microseconds since the run began."""
    file.write('{"displayTimeUnit":"ms","traceEvents":[\n')
    redacted = own_redactor()
    for count, event in enumerate(_Trace(model).events(portions)):
        shown = event if event["tid"] == STEPS else redacted(event)  # The many steps have no text.
        file.write((",\n" if count else "") + json.dumps(shown, separators=(",", ":")))
    file.write("\n]}\n")


class _Trace:
    def __init__(self, model: RunModel) -> None:
        self._model = model

    def events(self, portions: Iterable[Commits]) -> Iterator[dict[str, Any]]:
        model, free = self._model, 0.0
        for pid, name in ((JOB, model.job), (RANKS, "ranks"), (HOSTS, "hosts")):
            yield self._event("M", "process_name", pid, model.start, {"name": name}) | {"pid": pid}
        for tid, name in ((STEPS, "steps"), (OUTAGES, "recoveries"), (NOTICES, "events")):
            yield self._event("M", "thread_name", tid, model.start, {"name": name})
        for commit, kept in _each(model, portions):
            # Perfetto drops slices that overlap on a track, even by one microsecond.
            start, free = max(free, commit.time - commit.seconds), max(free, commit.time)
            facts = {"step": commit.step, "generation": commit.generation}
            yield self._slice("step" if kept else "step, rolled back", STEPS, start, free, facts)
            if math.isfinite(commit.loss):
                yield self._event("C", "loss", STEPS, free, {"value": commit.loss})
        yield from self._outages()
        yield from self._lives()
        for entry in (*model.log, *model.checkpoints):
            yield self._event("i", entry.topic, NOTICES, entry.time, {"text": entry.text})
        for redone in model.redone:
            yield self._event("i", "step redone", NOTICES, redone.time, {"step": redone.step, "text": redone.text})
        for incident in model.incidents:
            yield self._event("i", incident.cause, NOTICES, incident.time, {"kind": incident.kind})
        for time, hosts in model.tolerance:
            yield self._event("C", "hosts that may be lost", NOTICES, time, {"value": hosts})

    def _outages(self) -> Iterator[dict[str, Any]]:
        free = self._model.start
        for outage in self._model.outages:
            edges = [max(free, outage.time - sum(outage.spans[i:])) for i in range(len(SPANS) + 1)]
            facts = {"kind": outage.kind, "resume_step": outage.resume_step, "exact": outage.exact}
            facts["outcome"] = outage.outcome
            yield self._slice(outage.cause, OUTAGES, edges[0], edges[-1], facts)
            for span, start, end in zip(SPANS, edges, edges[1:], strict=False):
                yield self._slice(span, OUTAGES, start, end, {})
            free = edges[-1]

    def _lives(self) -> Iterator[dict[str, Any]]:
        model = self._model
        for pid, noun, lanes in ((RANKS, "rank", model.ranks), (HOSTS, "host", model.hosts)):
            for index, lane in sorted(lanes.items()):
                tid = pid * THREADS + index
                yield self._event("M", "thread_name", tid, model.start, {"name": f"{noun} {index}"})
                for life in lane.lives:
                    yield self._slice(model.names.get(life.host, noun), tid, life.start, life.end or model.end, {})

    def _event(self, phase: str, name: str, tid: int, time: float, facts: Mapping[str, object]) -> dict[str, Any]:
        return {
            "ph": phase,
            "name": name,
            "pid": tid // THREADS or JOB,
            "tid": tid,
            "ts": self._us(time),
            "args": facts,
        }

    def _slice(self, name: str, tid: int, start: float, end: float, facts: Mapping[str, object]) -> dict[str, Any]:
        return self._event("X", name, tid, start, facts) | {"dur": max(0, self._us(end) - self._us(start))}

    def _us(self, time: float) -> int:
        return round((time - self._model.start) * 1e6)


class ScalarWriter:
    """Writes a new TensorBoard event file in `folder`. Raises OSError, or ConfigError if tensorboard is missing."""

    def __init__(self, folder: Path, steps: range) -> None:
        try:
            from tensorboard.compat.proto.event_pb2 import Event
            from tensorboard.summary.writer.event_file_writer import EventFileWriter
        except ImportError:
            raise ConfigError("--tensorboard needs TensorBoard: pip install tensorboard") from None
        self._event = Event
        self._writer = EventFileWriter(str(folder.absolute()), max_queue_size=4096, filename_suffix=".holdfast")
        self._steps = steps
        self._read: dict[Path, int] = {}
        self._outages = 0
        self._counts = {"redone_steps": 0, "excluded_devices": 0}

    def add(self, run: RunRecords, portions: Iterable[Commits]) -> None:
        """Write these commits, unless they were rolled back, and the recoveries that are new since the last call."""
        model = run.model
        for scalars in run.scalars(read=self._read):  # A validation may end long after its step has been written.
            positions = model.steps.positions(scalars)
            is_wanted = model.steps.kept(scalars) & within(positions, self._steps)
            for one, position in zip(scalars[is_wanted], positions[is_wanted].tolist(), strict=True):
                name = one["name"].decode(errors="replace")
                tag = f"train/{name}" if name in (GRAD_NORM, LEARNING_RATE) else name
                self._write(model.end, position, {tag: float(one["value"])})
        for commit, kept in _each(model, portions):
            values = {"train/step_seconds": commit.seconds}
            if not math.isnan(commit.loss):
                values["train/loss"] = commit.loss
            if commit.tokens:
                values["train/tokens_per_second"] = commit.tokens / commit.seconds
            if kept:
                self._write(commit.time, model.steps.position(commit.trainer, commit.step), values)
        for outage in model.recoveries[self._outages :]:
            self._outages += 1
            spans = zip((*SPANS, "total"), (*outage.spans, outage.seconds), strict=True)
            values = {f"recovery/{span}_seconds": seconds for span, seconds in spans}
            values |= {"recovery/count": self._outages, "recovery/exact": float(outage.exact)}
            self._write(outage.time, model.steps.position(outage.trainer, outage.resume_step), values)
        counts = {"redone_steps": model.redone_counts.total(), "excluded_devices": len(model.excluded)}
        if counts != self._counts:
            self._counts, last = counts, model.steps.segments[-1].last if model.steps.segments else 0
            self._write(model.end, last, {f"recovery/{name}": count for name, count in counts.items()})
        self._writer.flush()

    def _write(self, time: float, step: int, values: Mapping[str, float]) -> None:
        summary = {"value": [{"tag": tag, "simple_value": value} for tag, value in values.items()]}
        self._writer.add_event(self._event(wall_time=time, step=step, summary=summary))

    def close(self) -> None:
        """Flush and close the file."""
        self._writer.close()
