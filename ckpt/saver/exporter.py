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
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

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


def passed_over(previous: int, step: int, every: Interval) -> range:
    """The due steps between two consecutive checkpoints."""
    return range(0) if isinstance(every, timedelta) else range(next_due(previous, every), step, every)


class Exporter:
    """The queue of exports, and the thread that passes them to the child.

    Args:
        checkpoints: The job's checkpoint folder.
        exports: The folder of its model folders.
        trainer: Number of the script's trainer that this saver saves.
        local: The host's private folder, in which a rank saves the tokenizer.
        report: Receives the events (any thread).
    """

    def __init__(
        self, checkpoints: Path, exports: Path, *, trainer: int, local: Path, report: Callable[[dict[str, Any]], None]
    ) -> None:
        self.has_written = False
        self._checkpoints = checkpoints
        self._exports = exports
        self._trainer = trainer
        self._local = local
        self._report = report
        self._queue: list[Path] = []
        """The checkpoints that may lack a folder. The first is being exported."""
        self._changed = threading.Condition()
        self._is_closed = False
        self._child: subprocess.Popen[bytes] | None = None
        self._thread = threading.Thread(target=self._serve, name="saver-export", daemon=True)

    def companions(self) -> dict[str, bytes]:
        """The tokenizer's files for the next checkpoint: those that a rank has saved, or else the last checkpoint's."""
        folder = companions_in(self._local, self._trainer)
        with contextlib.suppress(OSError, CheckpointError):  # A checkpoint is worth more than these files.
            if paths := [path for path in sorted(folder.rglob("*")) if path.is_file()]:
                files = {path.relative_to(folder).as_posix(): path.read_bytes() for path in paths}
                return {name: data for name, data in files.items() if safe_path(name)}
            for last in committed_steps(folder_of(self._checkpoints, self._trainer), newest=1).values():
                if (last / "state" / "opaque").is_dir():
                    with Reader(open_checkpoint(last)) as reader:
                        return {name: bytes(reader.opaque(name)) for name in reader.checkpoint.opaque}
        return {}

    def begin(self) -> None:
        """Queue all checkpoints of this trainer and earlier ones. Only the first call has an effect."""
        if self._thread.ident is None:
            for trainer in range(1, self._trainer + 1):
                with contextlib.suppress(CheckpointError):
                    paths = committed_steps(folder_of(self._checkpoints, trainer)).values()
                    self._queue += [Path(str(path)) for path in paths]
            self._thread.start()

    def add(self, step: int, path: Path, *, start: int, every: Interval) -> None:
        """Queue the checkpoint that this host has just committed, in a job that began at step `start`."""
        with self._changed:
            if self._thread.ident is not None:
                self._queue.append(path)
                self._changed.notify_all()
        self.begin()
        with contextlib.suppress(CheckpointError):
            previous = max([start, *(saved for saved in committed_steps(path.parent, newest=2) if saved < step)])
            if skipped := passed_over(previous, step, every):
                reason = f"it has no checkpoint, and the next one is of step {step}"
                self._report({"event": "export_skipped", "step": skipped[0], "count": len(skipped), "reason": reason})

    def needed(self) -> set[str]:
        """The names of this trainer's checkpoints that must not be pruned yet."""
        folder = folder_of(self._checkpoints, self._trainer)
        with self._changed:
            return {path.name for path in (*self._queue[:1], *self._queue[-BACKLOG:]) if path.parent == folder}

    def wait(self) -> None:
        """Wait for the queued exports. The agent limits this time."""
        with self._changed:
            self._changed.wait_for(lambda: self._is_closed or not self._queue)

    def close(self) -> None:
        """Abandon the exports (any thread). Their checkpoints stay needed, so that a later saver can export them."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
            child = self._child
        if child is not None and child.stdin is not None:
            child.stdin.close()
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(EXIT_S)
            child.kill()

    def _serve(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._is_closed or self._queue)
                if self._is_closed:
                    return
                source = self._queue[0]
            event = self._ask(source)
            if event is None:
                event = self._ask(source)
            self._finish(source, event)

    def _finish(self, source: Path, event: dict[str, Any] | None) -> None:
        if event is None and self._is_closed:
            return
        if event is None:
            event = {"event": "export_failed", "reason": "the process that exports it has died twice"}
        if event:
            self.has_written |= event["event"] == "export_written"
            self._report({**event, "step": int(source.name.removeprefix("step-")), "checkpoint": str(source)})
        with self._changed:
            del self._queue[0]
            self._changed.notify_all()

    def _ask(self, source: Path) -> dict[str, Any] | None:
        """Return the child's event for one export, or None if the child has died or cannot start."""
        request = json.dumps([str(source), str(self._exports / source.relative_to(self._checkpoints))])
        try:
            with self._changed:
                if self._is_closed:
                    return None
                child = self._child = self._child or _start_child()
                assert child.stdin is not None
                child.stdin.write(request.encode() + b"\n")
            assert child.stdout is not None
            return dict(json.loads(child.stdout.readline()))
        except (OSError, ValueError):
            with self._changed:
                if self._child is not None and not self._is_closed:
                    self._child.kill()
                    self._child.communicate()
                    self._child = None
            return None


def _start_child() -> subprocess.Popen[bytes]:
    variables = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}  # The saver has left its working directory.
    return subprocess.Popen(WORKER, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=variables)
