"""Writes a rank's trace for `holdfast check`, and ends the script after the requested number of steps.

Tracing only reads: it draws no random numbers and changes no state, so a traced run computes what any other run does.

The first training that reaches that step ends the script, so the code after its loop does not run.
"""

from __future__ import annotations

import functools
import os
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, Literal

import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.utils.hooks import RemovableHandle

from holdfast.ckpt.memory.history import expanded
from holdfast.proto import env
from holdfast.proto.trace import GENERATORS_NAME, MEMORY_NAME, TraceRecord

from ...base.data.anchors.trainer_stream import is_anchored
from ...base.objects.protection import Protection
from ...base.observer import CommittedStep, LoopObserver, ObservedLoop, StepLimit
from ...base.recovery.restaged import REBUILDS
from ...base.state.inspection import all_items, instances_in
from ...base.state.owner import MODEL_STATES, Entry
from ..search.digests import combined, simple_digest, tensor_digest
from ..search.variables import script_variables
from .file_watch import FileWatch
from .rehearsed import RehearsedFiles

BOOKKEEPING: Final = frozenset(
    {
        "step",
        "signature",
        "origin",
        "outside",
        "early",
        "separate",
        "shared",
        "replica_groups",
        "checksums",
        "part",
        "pipeline",
        "paths",
        "config",
        "model_topics",
        "metrics",
        "by_hand",
        "lossy",
        "devices",
        "nonfinite",
    }
)
"""Topics of the metadata that describe the job or its recoveries, and may change at a restart."""
_OWN_OBJECTS: Final = ("skipped updates", "skipped steps", REBUILDS)
"""Records that protect() stores like the script's objects."""
_POSITION: Final = ("epoch", "taken", "samples", "own", "generators", "stream")
"""The parts of a data position that are the user's. The others describe how a new process returns to it."""
_LABELS: Final = {"groups": "param_groups", "scalars": "optimizer state", "data": "data position"}


class Tracer(LoopObserver):
    """The trace of one loop. See LoopObserver for the public methods."""

    def __init__(self, loop: ObservedLoop, request: str) -> None:
        """`request` is the value of HOLDFAST_TRACE."""
        steps, _, folder = request.partition(":")
        schedule = loop.snapshots.schedule
        self._loop = loop
        self._owner = loop.snapshots.owner
        self._limit = StepLimit(loop, int(steps))
        self._snapshot_every = schedule.every if loop.snapshots.enabled and not schedule.auto else 1
        self._trainer = loop.session.trainer
        self._rank = int(os.environ.get("RANK", "0"))
        self._incarnation = int(os.environ.get(env.INCARNATION, "0"))
        self._path = Path(folder) / f"{self._rank}.{self._incarnation}.jsonl"
        self._path.touch()  # Distinguishes a script that never commits from one that protects nothing.
        self._has_committed = False
        self._restored: dict[str, str] = {}
        self._start = ""  # It is written with the first commit, because the check waits for a trace that is not empty.
        self._hook: RemovableHandle | None = None
        self._files: FileWatch | None = None

    def last_step(self, until: int) -> int:
        return self._limit.shortened(until)

    def joined(self) -> None:
        """Take the first forward pass as the moment of resuming, for a loop that does not announce its start."""
        if self._loop.api == "trainer":
            return
        self._restored = entry_digests(self._owner.entries())
        self._hook = register_module_forward_pre_hook(self._on_forward)

    def _on_forward(self, *_: Any) -> None:
        if not torch.compiler.is_compiling():
            self.resumed()

    def resumed(self) -> None:
        """Record the variables before the loop's first step. If this is called several times, the last call counts."""
        self._remove_hook()
        if os.environ.get(env.DRILL) != "1":  # A drill undoes its own steps.
            self._files = watch_files(str(self._path.parents[1]))
        if not self._has_committed:
            self._start = self._line("resume", tensors=self._restored or entry_digests(self._owner.entries()))

    def committed(self, commit: CommittedStep) -> None:
        """Record the step. After the last one to trace, end a script's loop and exit the process."""
        self._remove_hook()
        self._has_committed = True
        tensors = entry_digests(self._owner.entries())
        state, logged = map(leaf_digests, split_metadata(self._owner.metadata()))
        logged["loss"] = repr(float(commit.loss))
        saved = self._files is not None and self._files.has_saved
        line = self._line("commit", tensors=tensors, state=state, logged=logged, epoch=commit.epoch, has_saved=saved)
        with self._path.open("a", encoding="ascii") as file:
            file.write(self._start + line)
        self._start = ""
        self._limit.committed()

    def ended(self) -> None:
        self._limit.ended()

    def _remove_hook(self) -> None:
        if self._hook is not None:
            self._hook.remove()
        self._hook = None

    def _line(self, event: Literal["commit", "resume"], **fields: Any) -> str:
        fields["variables"] = script_variables(Protection(entries=self._owner.entries()))
        fields |= {"rank": self._rank, "incarnation": self._incarnation, "trainer": self._trainer}
        record = TraceRecord(event=event, step=self._owner.step, snapshot_every=self._snapshot_every, **fields)
        return record.encode()


@functools.cache
def watch_files(folder: str) -> FileWatch:
    """Record the changes to files in the run's folder, so that the tool can undo them before its next run."""
    return FileWatch(RehearsedFiles({env.SETUP_RECORDS: folder}))


def entry_digests(entries: Iterable[Entry]) -> dict[str, str]:
    """Digests of all bytes of the weights, buffers and optimizer state, by user-facing names."""
    return {
        entry.name if entry.state in MODEL_STATES else f"{entry.state} of {entry.name}": tensor_digest(entry.tensor)
        for entry in entries
    }


def object_tensors(state: Mapping[str, Any]) -> dict[str, str]:
    """Digests of the floating-point tensors, other than scalars, in each part of split_metadata()'s state."""
    found = {}
    for name, value in state.items():
        tensors = instances_in([("", value)], torch.Tensor, 8, all_items)
        if digests := [simple_digest(part) or "" for part in tensors if part.is_floating_point() and part.numel() > 1]:
            found[name] = combined(sorted(digests))
    return found


def split_metadata(metadata: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Split a StateOwner's metadata, with user-facing names, into what must be reproduced and what is only logged."""
    topics = {name: expanded(value) for name, value in metadata.items() if name not in BOOKKEEPING}
    objects, logged = dict(topics.pop("user", {})), {}
    if (report := topics.pop("report", None)) is not None:  # only a Trainer has one
        topics["ledger"] = report["ledger"]
        topics[MEMORY_NAME] = topics.pop("loop", {}).get("memory")
        logged = {"metrics": report["metrics"], GENERATORS_NAME: topics.pop("rng")}  # A Trainer reseeds in every step.
    else:
        run = objects.pop("run")
        topics |= {MEMORY_NAME: run["memory"], "data": run["data"]}
        logged = {"trainer": objects.pop("trainer")} if "trainer" in objects else {}
    if isinstance(position := topics.get("data"), Mapping):
        topics["data"] = _users_position(position)
    objects = {name: value for name, value in objects.items() if name not in _OWN_OBJECTS}
    state = {_LABELS.get(name, name): value for name, value in topics.items()}
    return state | {f"{name}.state_dict()": value for name, value in objects.items()}, logged


def _users_position(position: Mapping[str, Any]) -> dict[str, Any]:
    parts = {name: position[name] for name in _POSITION if name in position}
    if "taken" in parts:
        parts.pop("samples", None)  # In protect(), this is a log of random draws.
    if is_anchored(parts.get("stream")):
        del parts["stream"]
    return parts


def leaf_digests(values: Mapping[str, Any]) -> dict[str, str]:
    """Digests by expression. All items of a list share one, so that a growing log of times is one differing value."""
    found = defaultdict[str, list[str]](list)
    for name, value in values.items():
        for expression, digest in _leaves(name, value):
            found[expression].append(digest)
    return {expression: digests[0] if len(digests) == 1 else combined(digests) for expression, digests in found.items()}


def _leaves(expression: str, value: Any) -> Iterator[tuple[str, str]]:
    if isinstance(value, Mapping):
        for key, item in value.items():
            yield from _leaves(f"{expression}.{key}" if isinstance(key, str) else f"{expression}[*]", item)
    elif isinstance(value, (list, tuple)):
        for item in value:
            yield from _leaves(f"{expression}[*]", item)
    else:
        yield expression, simple_digest(value) or combined([type(value).__qualname__])
