"""Appends to files on storage that may pause, for callers that have deadlines."""

import contextlib
import io
import os
import shutil
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from pathlib import Path

from holdfast.proto.inputs.records import record_lines
from holdfast.proto.log import job_log
from holdfast.proto.slow_storage import WAIT_S, StorageQueue


class AppendedFile:
    """Each line is one unbuffered write. Errors are warnings: a log must not cost a job its last checkpoint."""

    def __init__(self, path: Path, what: str, *, stays_open: bool = True) -> None:
        """`what` names the file in messages.

        A process that starts others must not keep the file open: a child waits for the storage when it closes its copy.
        """
        self._stays_open = stays_open
        self._path = path
        self._what = what
        self._file: io.FileIO | None = None
        self._torn = False
        self._has_dropped = False
        self.queue = StorageQueue()
        self.append(b"")  # This only opens the file.

    def append(self, line: bytes) -> bool:
        """Add a line that ends with a newline. Returns within WAIT_S, with False if the line is dropped."""
        if self.queue.submit(partial(self._write, line), len(line)):
            return True
        if not self._has_dropped:
            job_log.warning(f"the storage of {self._what} has paused for too long, so some of its lines are missing")
        self._has_dropped = True
        return False

    def append_missing(self, lines: Sequence[bytes]) -> None:
        """Add those of these lines that the file does not have."""
        self.queue.submit(partial(self._write_missing, lines))

    def _write_missing(self, lines: Sequence[bytes]) -> None:
        missing = dict.fromkeys(lines)
        with contextlib.suppress(OSError):
            if self._path.is_file():
                for line in record_lines(self._path):
                    missing.pop(line, None)
                for line in missing:
                    self._write(line)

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
        if self._file is not None and not self._stays_open:
            with contextlib.suppress(OSError):
                self._file.close()
            self._file = None


@contextlib.contextmanager
def log_descriptor(path: str) -> Iterator[int]:
    """Yield a descriptor with which a new process appends to a file. Raises OSError.

    If the file does not open within WAIT_S, it is that of a pipe. The process then waits only while the pipe is full.
    """
    opened: Future[int] = Future()
    pipe: Future[int | None] = Future()
    threading.Thread(target=_serve_log, args=(path, opened, pipe), name="holdfast-log", daemon=True).start()
    reader = None
    with contextlib.ExitStack() as stack:
        stack.callback(lambda: pipe.set_result(reader))
        try:
            descriptor = opened.result(WAIT_S)
        except TimeoutError:
            reader, descriptor = os.pipe()
            stack.callback(os.close, descriptor)
        yield descriptor


def _serve_log(path: str, opened: Future[int], pipe: Future[int | None]) -> None:
    """Open the file, copy the pipe into it if there is one, and close it, which may also wait for the storage."""
    try:
        os.makedirs(os.path.dirname(path) or ".", exist_ok=True)  # torch has made no folder for an adopted rank.
        with open(path, "ab", buffering=0) as file:
            opened.set_result(file.fileno())
            if (reader := pipe.result()) is not None:
                shutil.copyfileobj(io.FileIO(reader, closefd=False), file)
    except OSError as error:
        if not opened.done():
            opened.set_exception(error)
        job_log.warning(f"cannot write {path}: {error.strerror}")
    if (reader := pipe.result()) is not None:
        while os.read(reader, 1 << 16):  # A closed pipe would end the rank.
            pass
        os.close(reader)
