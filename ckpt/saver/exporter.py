"""Has a child process write a model folder for each checkpoint, oldest first (`holdfast run --export-dir`).

    a rank saves the tokenizer ──▶ companions() ──▶ each checkpoint ──▶ add() ──▶ cli/export_worker.py ──▶ model folder

Only the child touches the model folders, so their storage cannot block a checkpoint. It inherits the saver's priority,
and exits with the saver. The host that commits a checkpoint exports it, and completes the earlier ones.
"""

from __future__ import annotations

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
from ..universal.model import safe_path
from ..universal.open import open_checkpoint
from ..universal.read import Reader
from .interval import Interval
from .step_selection import committed_steps, companions_in, folder_of, next_due

WORKER: Final = (sys.executable, "-m", "holdfast.ckpt.cli.export_worker")
BACKLOG: Final = 3
"""Pruning waits for the running export and this many others, so that slow exports cannot fill the disk."""
EXIT_S: Final = 1.0
"""How long the child may take to remove an abandoned export."""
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
    local: Path
    """The host's private folder, in which a rank saves the tokenizer."""
    report: Callable[[dict[str, Any]], None]
    has_written: bool = False
    _queue: Queue[Path] = field(default_factory=Queue)
    _pending: list[Path] = field(default_factory=list)
    """The queue's checkpoints, after the one that is being exported."""
    _has_begun: bool = False
    _is_closed: bool = False
    _child: subprocess.Popen[bytes] | None = None

    def companions(self) -> dict[str, bytes]:
        """The tokenizer's files for the next checkpoint: those that a rank has saved, or else the last checkpoint's."""
        folder = companions_in(self.local, self.trainer)
        with contextlib.suppress(OSError, CheckpointError):  # A checkpoint is worth more than these files.
            if paths := [path for path in sorted(folder.rglob("*")) if path.is_file()]:
                files = {path.relative_to(folder).as_posix(): path.read_bytes() for path in paths}
                return {name: data for name, data in files.items() if safe_path(name)}
            for last in committed_steps(folder_of(self.checkpoints, self.trainer), newest=1).values():
                if (last / "state" / "opaque").is_dir():
                    with Reader(open_checkpoint(last)) as reader:
                        return {name: bytes(reader.opaque(name)) for name in reader.checkpoint.opaque}
        return {}

    def begin(self) -> None:
        """Queue all checkpoints of this trainer and earlier ones."""
        self._has_begun = True
        threading.Thread(target=self._serve, name="saver-export", daemon=True).start()
        for trainer in range(1, self.trainer + 1):
            with contextlib.suppress(CheckpointError):
                for path in committed_steps(folder_of(self.checkpoints, trainer)).values():
                    self._put(Path(str(path)))

    def add(self, step: int, path: Path, *, start: int, every: Interval) -> None:
        """Queue the checkpoint that this host has just committed, in a job that began at step `start`."""
        if self._has_begun:
            self._put(path)
        else:
            self.begin()
        with contextlib.suppress(CheckpointError):
            previous = max([start, *(saved for saved in committed_steps(path.parent, newest=2) if saved < step)])
            if skipped := passed_over(previous, step, every):
                reason = f"it has no checkpoint, and the next one is of step {step}"
                self.report({"event": "export_skipped", "step": skipped[0], "count": len(skipped), "reason": reason})

    def needed(self, folder: Place) -> set[str]:
        """The names of the folder's checkpoints that must not be pruned yet."""
        pending = self._pending.copy()
        return {path.name for path in (*pending[:1], *pending[-BACKLOG:]) if path.parent == folder}

    def wait(self) -> None:
        """Wait for the queued exports. The agent limits this time."""
        self._queue.join()

    def close(self) -> None:
        """Abandon the exports (any thread). Their checkpoints stay needed, so that a later saver can export them."""
        self._is_closed = True
        if (child := self._child) is not None and child.stdin is not None:
            child.stdin.close()
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(EXIT_S)
            child.kill()

    def _put(self, path: Path) -> None:
        self._pending.append(path)
        self._queue.put(path)

    def _serve(self) -> None:
        while source := self._queue.get():
            event = self._ask(source)
            if event is _DIED:
                event = self._ask(source)
            if event is _DIED and self._is_closed:
                return
            if event:
                self.has_written |= event["event"] == "export_written"
                self.report({**event, "step": int(source.name.removeprefix("step-")), "checkpoint": str(source)})
            del self._pending[0]
            self._queue.task_done()

    def _ask(self, source: Path) -> dict[str, Any]:
        """Return the child's event for one export, or _DIED."""
        if self._is_closed:
            return _DIED
        request = json.dumps([str(source), str(self.exports / source.relative_to(self.checkpoints))])
        variables = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}  # The saver has left its directory.
        try:
            child = self._child or subprocess.Popen(WORKER, bufsize=0, stdin=PIPE, stdout=PIPE, env=variables)
            self._child = child
            assert child.stdin is not None
            assert child.stdout is not None
            child.stdin.write(request.encode() + b"\n")
            return dict(json.loads(child.stdout.readline()))
        except (OSError, ValueError):
            self._child = None
            return _DIED
