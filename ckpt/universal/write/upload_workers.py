"""Processes that upload for a large checkpoint. In one process, a single thread signs and encrypts for all streams.

    a stream's thread ── a new socket ──▶ the least busy worker ──▶ Location.upload() on a thread of its own
                      ── place, blocks, an empty block ──▶      ◀── the error, or null ──

Invariants: a socket that ends before its empty block leaves no object; a worker reads only as fast as it uploads, which
bounds its memory; and it exits as soon as its parent closes its standard input or dies.
"""

import contextlib
import errno
import json
import logging
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import BinaryIO, Final

from ...remote.location import Location
from ...remote.retry import TRIES, timeout_s
from ...remote.store import PART_BYTES
from ..chunks import Buffer

log = logging.getLogger("holdfast.saver")

WORKERS_MAX: Final = 16
"""Below this limit, each worker needs two cores and WORKER_BYTES."""
WORKER_BYTES: Final = 1 << 30
"""The data that repays the start of a worker, and the free memory that each one requires."""
_LENGTH_BYTES: Final = 8
_COMMAND: Final = (sys.executable, "-P", "-m", __name__)  # the working directory may be a downloaded checkpoint


def worker_count(nbytes: int, available_bytes: int, cores: int) -> int:
    """The number of workers for an upload, or 0 if they would not speed it up. Half the cores are left to training."""
    count = min(WORKERS_MAX, cores // 2, min(nbytes, available_bytes) // WORKER_BYTES)
    return count if count > 1 else 0


@dataclass(slots=True)
class _Worker:
    process: subprocess.Popen[bytes]
    control: socket.socket
    streams: int = 0


class UploadWorkers:
    """Up to `count` workers. Without any, this process uploads. Thread-safe."""

    def __init__(self, count: int) -> None:
        self._workers: list[_Worker] = []
        self._lock = threading.Lock()
        # Workers inherit the mask: a scheduler's stop signal reaches every process, and must not end the upload.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            for _ in range(count):
                ours, theirs = socket.socketpair()
                with ours, theirs:
                    self._workers.append(_Worker(subprocess.Popen(_COMMAND, stdin=theirs.fileno()), ours.dup()))
        except OSError as error:
            log.warning("started only %d of %d upload processes: %s", len(self._workers), count, error)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def upload(self, place: Location, blocks: Iterable[Buffer], nbytes: int) -> None:
        """See Location.upload()."""
        if not self._workers:
            place.upload(blocks, nbytes)
            return
        request = json.dumps([place.scheme, place.bucket, place.key, nbytes]).encode()
        with self._stream() as stream, stream.makefile("rb") as answers:
            stream.settimeout(TRIES * timeout_s(max(nbytes, PART_BYTES)))
            answer = b""
            try:
                _send(stream, chain([request], filter(len, blocks), [b""]))
            finally:  # also if `blocks` raises, so that the worker has time to abort its upload
                with contextlib.suppress(ConnectionError):
                    stream.shutdown(socket.SHUT_WR)
                    answer = answers.readline()
        if not answer:
            raise OSError(errno.EIO, "an upload process has failed")
        if error := json.loads(answer):
            raise OSError(*error)

    @contextlib.contextmanager
    def _stream(self) -> Iterator[socket.socket]:
        ours, theirs = socket.socketpair()
        with self._lock:
            worker = min(self._workers, key=lambda worker: worker.streams)
            worker.streams += 1
        try:
            with theirs, contextlib.suppress(ConnectionError):  # a dead worker's stream ends without an answer
                socket.send_fds(worker.control, [b"."], [theirs.fileno()])
            yield ours
        finally:
            ours.close()
            with self._lock:
                worker.streams -= 1

    def close(self) -> None:
        """End the workers."""
        for worker in self._workers:
            worker.control.close()
            worker.process.kill()
            worker.process.wait()


def _send(stream: socket.socket, blocks: Iterable[Buffer]) -> None:
    for block in blocks:
        try:
            stream.sendall(len(block).to_bytes(_LENGTH_BYTES))
            stream.sendall(block)
        except ConnectionError:
            return  # the worker's answer has the reason


def _received(source: BinaryIO) -> Iterator[bytes]:
    def read(nbytes: int) -> bytes:
        if len(data := source.read(nbytes)) < nbytes:
            raise OSError(errno.ECANCELED, "the upload was abandoned")
        return data

    while length := int.from_bytes(read(_LENGTH_BYTES)):
        yield read(length)


def _serve(fd: int) -> None:
    with socket.socket(fileno=fd) as stream, stream.makefile("rb") as source:
        blocks = _received(source)
        answer = None
        try:
            scheme, bucket, key, nbytes = json.loads(next(blocks))
            Location(scheme, bucket, key).upload(blocks, nbytes)
        except OSError as error:
            answer = [error.errno, error.strerror or str(error)]
        with contextlib.suppress(ConnectionError):
            stream.sendall(json.dumps(answer).encode() + b"\n")


def _main() -> None:
    control = socket.socket(fileno=0)
    while fds := socket.recv_fds(control, 1, 1)[1]:
        threading.Thread(target=_serve, args=fds, name="checkpoint-upload", daemon=True).start()
    os._exit(0)


if __name__ == "__main__":
    _main()
