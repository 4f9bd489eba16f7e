"""Appends to a file on storage that may pause, for callers that have deadlines.

A thread does the writing. While the storage answers, a caller waits for its write, so a process that is killed loses
nothing. Once a write has taken longer than WAIT_S, callers only queue their lines until the thread has caught up.
"""

from __future__ import annotations

import io
import threading
import time
from collections import deque
from pathlib import Path
from typing import Final

from holdfast.proto.log import job_log

WAIT_S: Final = 0.5
SLOW_S: Final = 5.0
"""A pause of this length is reported."""
QUEUED_BYTES_MAX: Final = 16 << 20


class AppendedFile:
    """Each line is one unbuffered write. Errors are warnings: a log must not cost a job its last checkpoint."""

    def __init__(self, path: Path, what: str) -> None:
        """`what` names the file in messages."""
        self._path = path
        self._what = what
        self._file: io.FileIO | None = None
        self._torn = False
        self._lines = deque([b""])  # The first entry only opens the file. An entry stays until it is written.
        self._queued_bytes = 0
        self._behind_since: float | None = None
        self._has_warned = False
        self._has_dropped = False
        self._changed = threading.Condition()
        with self._changed:
            self._start_writer()
            self._wait()

    def append(self, line: bytes) -> None:
        """Add a line that ends with a newline. Returns within WAIT_S."""
        with self._changed:
            if self._queued_bytes + len(line) > QUEUED_BYTES_MAX and self._lines:
                self._drop()
                return
            self._lines.append(line)
            self._queued_bytes += len(line)
            if len(self._lines) == 1:
                self._start_writer()
            self._wait()

    def flush(self, timeout_s: float) -> None:
        """Wait for the queued lines, before the process exits."""
        with self._changed:
            if not self._changed.wait_for(lambda: not self._lines, timeout_s):
                job_log.warning(f"the storage of {self._what} does not answer, so its last lines are missing")

    def _start_writer(self) -> None:
        """The thread ends with the queue, so an idle process has none."""
        writer = threading.Thread(target=self._write_queued, name="holdfast-append", daemon=True)
        writer.start()

    def _wait(self) -> None:
        if self._behind_since is None:
            began = time.monotonic()
            if not self._changed.wait_for(lambda: not self._lines, WAIT_S):
                self._behind_since = began
        elif time.monotonic() - self._behind_since > SLOW_S:
            self._warn_of_pause()

    def _warn_of_pause(self) -> None:
        if not self._has_warned:
            job_log.warning(f"the storage of {self._what} is slow; training continues, and its lines are written late")
        self._has_warned = True

    def _drop(self) -> None:
        if not self._has_dropped:
            job_log.warning(f"the storage of {self._what} has paused for too long, so some of its lines are missing")
        self._has_dropped = True

    def _write_queued(self) -> None:
        while True:
            line = self._lines[0]
            self._write(line)
            with self._changed:
                self._lines.popleft()
                self._queued_bytes -= len(line)
                if self._lines:
                    continue
                if self._behind_since is not None and time.monotonic() - self._behind_since > SLOW_S:
                    self._warn_of_pause()
                self._behind_since = None
                self._changed.notify_all()
                return

    def _write(self, line: bytes) -> None:
        try:
            if self._file is None:
                self._path.parent.mkdir(parents=True, exist_ok=True)  # It may have been removed since the job began.
                self._file = self._path.open("ab", buffering=0)
            if line:
                # Terminate a partially written line first, so that only that line is lost.
                written = self._file.write(b"\n" + line if self._torn else line)
                self._torn = written is None or written < len(line)
        except OSError as error:
            if not self._torn:
                job_log.warning(f"cannot write {self._what}: {error}")
            self._torn = True
