"""Runs one rank's communication in the order of its launch, beside the computation and without blocking the host.

On an accelerator the queue is a stream. Because all communicators share it, their kernels never run at the same time,
which NCCL does not allow in general. gloo blocks its caller, so on a CPU a thread takes the place of the stream.
"""

import threading
from collections import deque
from collections.abc import Callable, Sequence
from queue import SimpleQueue

import torch

from ...base.device.streams import current_stream, using
from .mailbox import Compound, Mailbox, Message, Work


class StreamQueue:
    """The queue of an accelerator. Waiting for an entry makes the current stream wait, not the host."""

    def __init__(self, stream: torch.Stream) -> None:
        self._stream = stream
        self._waits: deque[tuple[torch.Event, torch.Event]] = deque()
        # With record_stream(), a host that runs ahead could reuse none of this memory until the device caught up.
        self._in_use: deque[Sequence[torch.Tensor]] = deque()
        self._submitted = 0

    def submit(self, launch: Callable[[], object], used: Sequence[torch.Tensor] = ()) -> Work:
        """Queue the kernels of `launch`. They follow the current stream only if they access tensors of it, `used`."""
        stream = self._stream
        if used:
            stream.wait_stream(current_stream(stream.device))
        self._in_use.append(used)
        number = self._submitted = self._submitted + 1
        with using(stream):
            launch()
        done = stream.record_event()
        return Compound((), lambda: self._wait(done, number))

    def _wait(self, done: torch.Event, number: int) -> None:
        current = current_stream(self._stream.device)
        self._waits.append((current.record_event(), done))
        current.wait_event(done)
        while len(self._in_use) > self._submitted - number:
            self._in_use.popleft()

    def release(self) -> None:
        """After an abort, free the tensors of the entries that nothing has waited for."""
        while self._in_use:
            for tensor in self._in_use.popleft():
                tensor.record_stream(self._stream)

    def blocks_device(self) -> bool:
        """Whether the computation has reached a wait for an entry that is unfinished. Call it from one thread."""
        try:
            while self._waits and self._waits[0][1].query():
                self._waits.popleft()
            return bool(self._waits) and self._waits[0][0].query()
        except RuntimeError:  # The device has failed, which the training thread reports.
            return False


class ThreadQueue:
    """The queue of a CPU. An error in an entry goes to `fail`, which ends the generation."""

    def __init__(self, mailbox: Mailbox, fail: Callable[[str], None]) -> None:
        self._mailbox, self._fail = mailbox, fail
        self._entries: SimpleQueue[tuple[Callable[[], object], Message] | None] = SimpleQueue()
        self.thread = threading.Thread(target=self._run, name="holdfast-launch", daemon=True)

    def submit(self, launch: Callable[[], object], used: Sequence[torch.Tensor] = ()) -> Work:
        """Queue a call of `launch`."""
        done = Message.signal()
        self._entries.put((launch, done))
        return done

    def close(self) -> None:
        """End the thread once its current entry has completed or been aborted."""
        self._entries.put(None)

    def _run(self) -> None:
        try:
            while (entry := self._entries.get()) is not None:
                entry[0]()
                self._mailbox.finish(entry[1])
                del entry  # it holds the tensors
        except BaseException as error:  # a waiting rank must learn of each kind
            self._fail(str(error))
