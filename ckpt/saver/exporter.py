"""Has a child process write a model folder for each checkpoint, oldest first (`holdfast run --export-dir`).

    each checkpoint ──▶ add() ──▶ cli/export_worker.py ──▶ model folder

Only the child touches the model folders, so their storage cannot block a checkpoint. It inherits the saver's priority,
and exits with the saver. The host that commits a checkpoint exports it, and completes the earlier ones.
Invariant: finish() names a model folder unless every checkpoint that was queued here has one.
"""

import contextlib
import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from queue import Queue
from subprocess import PIPE
from typing import Any, Final

from ..remote.location import Place
from ..universal.errors import CheckpointError
from ..universal.retention import newest_step
from .interval import Interval, interval_text
from .step_selection import committed_steps, folder_of, next_due

WORKER: Final = (sys.executable, "-m", "holdfast.ckpt.cli.export_worker")
BACKLOG: Final = 3
"""The newest failed exports, which are tried again with each checkpoint. Pruning waits for these and the queue."""
EXIT_S: Final = 1.0
"""How long the child may take to remove an abandoned export."""
_REMOVAL_S: Final = 30.0
"""The same, if a checkpoint needs the space."""
_DIED: Final = {"event": "export_failed", "reason": "the process that exports it has died twice"}


def passed_over(previous: int, step: int, every: Interval) -> range:
    """The due steps between two consecutive checkpoints."""
    return range(0) if isinstance(every, timedelta) else range(next_due(previous, every), step, every)


@dataclass(eq=False)
class Exporter:
    """The queue of exports, and the thread that passes them to the child."""

    checkpoints: Path
    exports: Path
    trainer: int
    report: Callable[[dict[str, Any]], None]
    every: Interval = 0
    """The interval between model folders, or 0 for one per checkpoint. Each trainer's last checkpoint gets one too."""
    dtype: str = ""
    has_written: bool = False
    _lasts: set[Path] = field(default_factory=set)
    _queue: Queue[Path] = field(default_factory=Queue)
    _pending: list[Path] = field(default_factory=list)
    """The queue's checkpoints, after the one that is being exported."""
    _failed: dict[Path, str] = field(default_factory=dict)
    """The checkpoints that have no model folder, with the reason."""
    _newest: Path | None = None
    _misnamed: str = ""
    """Why the model folder of the newest checkpoint does not have its step's name."""
    _was_full: bool = False
    _may_run: threading.Event = field(default_factory=threading.Event)
    _has_begun: bool = False
    _is_closed: bool = False
    _child: subprocess.Popen[bytes] | None = None

    def begin(self) -> None:
        """Queue all checkpoints of this trainer and earlier ones."""
        self._has_begun = True
        self._may_run.set()
        threading.Thread(target=self._serve, name="saver-export", daemon=True).start()
        for trainer in range(1, self.trainer + 1):
            with contextlib.suppress(CheckpointError):
                paths = [Path(str(path)) for path in committed_steps(folder_of(self.checkpoints, trainer)).values()]
                self._lasts.update(paths[-1:] if trainer < self.trainer else ())
                for path in paths:
                    self._newest = path
                    self._put(path)

    def add(self, step: int, path: Path, *, start: int, every: Interval) -> None:
        """Queue the checkpoint that this host has just committed, in a job that began at step `start`."""
        if self._has_begun:
            self._newest = path
            self._resume()
            self._put(path)
        else:
            self.begin()
        with contextlib.suppress(CheckpointError):
            previous = max([start, *(saved for saved in committed_steps(path.parent, newest=2) if saved < step)])
            if skipped := passed_over(previous, step, self.every or every):
                reason = f"it has no checkpoint, and the next one is of step {step}"
                self.report({"event": "export_skipped", "step": skipped[0], "count": len(skipped), "reason": reason})

    def needed(self, folder: Place) -> set[str]:
        """The names of the folder's checkpoints that must not be pruned yet."""
        return {path.name for path in (*self._pending.copy(), *self._retried()) if path.parent == folder}

    def yield_space(self) -> bool:
        """Pause until the next checkpoint, because one has found no space. Returns whether an export was abandoned."""
        self._was_full = True
        is_running = self._may_run.is_set() and bool(self._pending)
        self._may_run.clear()
        if is_running:
            self._end_child(_REMOVAL_S)
        return is_running

    def finish(self) -> str:
        """Complete the exports. Returns which model folder is missing and why, or an empty string."""
        self._may_run.set()
        self.wait()
        with contextlib.suppress(CheckpointError):
            if self.every and self._newest is not None and self._newest == newest_step(self._newest.parent):
                self._lasts.add(self._newest)
                self._put(self._newest)
        self._resume()
        self.wait()
        if not self._failed:
            return self._misnamed
        source, reason = list(self._failed.items())[-1]
        others = f" and {len(self._failed) - 1} more" if len(self._failed) > 1 else ""
        return f"the model folder of {source.name}{others} is not in {self.exports} ({reason})"

    def wait(self) -> None:
        """Wait for the queued exports. The agent limits this time."""
        self._queue.join()

    def close(self) -> None:
        """Abandon the exports (any thread). Their checkpoints stay needed, so that a later saver can export them."""
        self._is_closed = True
        self._may_run.set()
        self._end_child(EXIT_S)

    def _retried(self) -> list[Path]:
        return list(self._failed)[-BACKLOG:]

    def _resume(self) -> None:
        for path in self._retried():
            if path not in self._pending:
                self._put(path)
        self._may_run.set()

    def _end_child(self, patience_s: float) -> None:
        if (child := self._child) is not None and child.stdin is not None:
            child.stdin.close()
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(patience_s)
            child.kill()

    def _put(self, path: Path) -> None:
        self._pending.append(path)
        self._queue.put(path)

    def _serve(self) -> None:
        while source := self._queue.get():
            self._may_run.wait()
            event = self._ask(source)
            if event is _DIED:
                self._may_run.wait()
                event = self._ask(source)
            if event is _DIED and self._is_closed:
                return
            self._note(source, event)
            if "event" in event:
                self.has_written |= event["event"] == "export_written"
                self.report({**event, "step": int(source.name.removeprefix("step-")), "checkpoint": str(source)})
            del self._pending[0]
            self._queue.task_done()

    def _note(self, source: Path, event: dict[str, Any]) -> None:
        if "reason" in event:
            self._failed[source] = event["reason"]
        else:
            self._failed.pop(source, None)
        if source == self._newest:  # Whatever reads the job's result would find something else under that name.
            taken = event.get("taken")
            self._misnamed = (
                f"{taken} is not this experiment's, so its last model is in {event['path']}" if taken else ""
            )

    def _ask(self, source: Path) -> dict[str, Any]:
        """Return the child's event for one export, or _DIED."""
        if self._is_closed:
            return _DIED
        every = interval_text(0 if source in self._lasts else self.every)
        options = {"was_full": self._was_full, "every": every, "dtype": self.dtype}
        request = json.dumps([str(source), str(self.checkpoints), str(self.exports), options])
        variables = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}  # The saver has left its directory.
        try:
            child = self._child or subprocess.Popen(WORKER, bufsize=0, stdin=PIPE, stdout=PIPE, env=variables)
            self._child = child
            assert child.stdin is not None
            assert child.stdout is not None
            child.stdin.write(request.encode() + b"\n")
            return dict(json.loads(child.stdout.readline()))
        except OSError, ValueError:
            self._child = None
            return _DIED
