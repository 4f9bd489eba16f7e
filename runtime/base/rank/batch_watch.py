"""Finds the batch that causes a device's error, when a rank redoes the steps in which its last process had one.

    begin(): the device is idle ─▶ the batch is computed ─▶ end(): the device is idle again
                                     └─ an error in between ──▶ agent (ranks/device_blame.py), which checks the device

Kernels are asynchronous, so an error may otherwise surface several steps after its cause, or only in NCCL's watchdog,
which aborts the process. Invariant: a rank waits for its device only in the steps that its agent has named.
"""

import atexit
import ctypes
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any, Final

import torch

from holdfast.proto.errors import with_causes
from holdfast.proto.lease import LeasePage, Word
from holdfast.proto.messages.skips import StepFailed
from holdfast.proto.net.codec import to_proto

from ..device.backend import is_capturing
from ..device.streams import current_stream, prepare_polling_thread
from ..guard.skips import may_be_batch_error
from .excepthook import describe_error

POLL_S: Final = 0.01
SAMPLES_MAX: Final = 4096
"""The agent accepts lines of 64 KiB."""
_SIGACTION_BYTES: Final = 256  # more than a struct sigaction on any architecture


@contextmanager
def delayed_abort() -> Iterator[None]:
    """A context in which abort() ends the process only after six seconds, during which its other threads run.

    A handler in Python would run too late. So the handler is the C library's sleep(), which gets the signal's number.
    """
    libc = ctypes.CDLL(None)
    previous = ctypes.create_string_buffer(_SIGACTION_BYTES)
    libc.sigaction(signal.SIGABRT, None, previous)
    libc.signal(signal.SIGABRT, libc.sleep)
    try:
        yield
    finally:
        libc.sigaction(signal.SIGABRT, previous, None)


class BatchWatch:
    """Watches one batch at a time. Training thread only."""

    def __init__(self, page: LeasePage) -> None:
        self.notify_agent: Callable[[dict[str, Any]], None] = lambda message: None
        self.is_fenced: Callable[[], bool] = lambda: False
        """Whether the generation is over. An aborted collective may then have given a kernel values that it rejects."""
        self._page = page
        self._batch: StepFailed | None = None
        self._streams: list[torch.Stream] = []
        self._cleanup = ExitStack()
        self._lock = threading.Lock()

    def is_due(self, step: int) -> bool:
        """Whether the batches of this step must be watched."""
        return step <= self._page.get(Word.WATCHED_STEP)

    def begin(self, batch: StepFailed, devices: Sequence[torch.device]) -> None:
        """Call before a batch is computed, with the report for its failure. Raises the errors of earlier kernels."""
        self.abandon()
        self._streams = [current_stream(device) for device in devices if device.type != "cpu"]
        self._synchronize()
        self._batch = replace(batch, samples=batch.samples[:SAMPLES_MAX])
        if not self._streams:
            return
        self._cleanup.enter_context(delayed_abort())  # The watchdog may see the error first.
        atexit.register(self._look)  # The script may exit with another error, or with none.
        self._cleanup.callback(atexit.unregister, self._look)
        ended = threading.Event()
        self._cleanup.callback(ended.set)
        threading.Thread(target=self._poll, args=(ended,), name="holdfast-batch", daemon=True).start()

    def end(self) -> None:
        """Call when its kernels are queued, and before any update. Raises their errors."""
        if self._batch is None:
            return
        try:
            self._synchronize()
        except RuntimeError as error:
            self.failed(error)
            raise
        self.abandon()

    def abandon(self) -> None:
        """Blame no further error on the current batch."""
        with self._lock:
            self._batch = None
        self._cleanup.close()

    @contextmanager
    def watching(self, batch: StepFailed, devices: Sequence[torch.device]) -> Iterator[None]:
        """Watch a batch that the block computes."""
        self.begin(batch, devices)
        try:
            yield
            self.end()
        except Exception as error:
            self.failed(error)
            self._look()
            raise
        finally:
            self.abandon()

    def failed(self, error: BaseException) -> None:
        """Report the current batch, if there is one and it may have caused `error` (any thread)."""
        cause = next(filter(may_be_batch_error, with_causes(error)), None)
        with self._lock:
            if cause is None or self._batch is None:
                return
            report = replace(self._batch, what=describe_error(cause)["what"])
            self._batch = None
            encoded = to_proto(report).SerializeToString().hex()
            self.notify_agent({"failed_batch": encoded, "after_loss": self.is_fenced()})

    def _synchronize(self) -> None:
        """A wait for the whole device could include a transfer that a peer completes only in the next step."""
        if not is_capturing():
            for stream in self._streams:
                stream.synchronize()

    def _poll(self, ended: threading.Event) -> None:
        prepare_polling_thread(self._streams[0].device)
        while not ended.wait(POLL_S) and self._batch is not None:
            self._look()

    def _look(self) -> None:
        """After a failed assertion, every call on the device names it, whatever error the training thread has got."""
        try:
            for stream in self._streams:
                stream.query()
        except RuntimeError as error:
            self.failed(error)
