"""torch.distributed communicators that outlive generations.

Each communicator is a backend (NCCL, gloo, or a registered one) created directly over a store, so the script's default
process group is not involved. When a generation ends, the communicators with an operation in progress are aborted and
the idle ones are kept: creating an NCCL communicator takes seconds.

Invariant: a communicator is not aborted while it connects, because that abort would wait for the connection. Its thread
is abandoned instead, and aborts it if it ever returns.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Any, Final

import torch
import torch.distributed as dist
from torch.distributed import Store

from holdfast.proto.errors import ConfigError, PeerLost

from ...base.background import in_background
from ...base.device.streams import Mark, adopt, mark, new_stream
from ...base.rank.abort import abort_all
from .backends import Backends
from .data_plane import Route
from .mailbox import Mailbox

FAILURES_MAX: Final = 5
"""A backend that fails in this many generations, with no confirmed operation in between, is misconfigured."""
LAUNCH_S: Final = 1.0
"""An abort waits this long for a launch to return. One that takes longer is blocked, and only the abort ends it."""
Operation = Callable[[Any], dist.Work]
"""Launches one operation on a backend."""


class Communicator:
    """One backend. One thread at a time launches operations."""

    def __init__(
        self, backends: Backends, backend: Any, route: Route, store: Store, device: torch.device, generation: int
    ) -> None:
        self.backend, self.route = backend, route
        self._backends = backends
        self.launching = threading.Lock()
        self.is_aborted = False
        self._store = store  # the backend does not keep the Python object alive
        self._device, self._generation, self._launched = device, generation, 0
        self._in_call = True  # its first operation is launched before this object exists
        self._last: Mark = None

    @property
    def history(self) -> str:
        """Equal on all ranks only if they have the same communicator and no operation is left over in it."""
        return f"{self._generation}:{self._launched}"

    def run(self, operation: Operation, mailbox: Mailbox) -> None:
        """Launch an operation, and make the current stream wait for it. On a CPU, the caller waits.

        Raises:
            Fenced, PeerLost: The mailbox's generation has ended.
            RuntimeError: The backend failed.
        """
        with self.launching:
            mailbox.check()
            self._in_call = True
            try:
                work = operation(self.backend)
            except RuntimeError:
                self._backends.end_failed_launch(self.backend)
                raise
        work.wait()
        self._last = mark(self._device)
        self._launched += 1
        self._in_call = False

    @property
    def is_busy(self) -> bool:
        """Whether an operation is unfinished or has failed."""
        if (calling := self.launching.locked() or self._in_call) or self._last is None:
            return calling
        try:
            with torch.accelerator.device_index(self._device.index):  # or this thread creates a context on GPU 0
                return not self._last.query()
        except RuntimeError:  # The device has failed, which the training thread reports.
            return True


class Communicators:
    """The communicators of one rank, and the stream that orders their operations. Any thread may call."""

    def __init__(self, backends: Backends, device: torch.device) -> None:
        self.device = device
        self.stream = None if device.type == "cpu" else new_stream(device)
        self.created = 0
        """How many communicators this rank has created."""
        self._backends = backends
        self._lock = threading.RLock()
        self._kept: dict[Route, Communicator] = {}
        self._aborts: list[Future[None]] = []
        self._failures: dict[int, str] = {}  # by generation

    def connect(self, route: Route, rank: int, store: Store, mailbox: Mailbox) -> Communicator:
        """The communicator of a route: the kept one if all of its ranks agree, or else a new one.

        All ranks of the route call this, each from a thread of its own: it may never return if one of them dies.
        """
        adopt(self.stream)
        self.wait_for_aborts()
        kept = self._kept.get(route)
        history = kept.history if kept is not None and not self.error_of(kept) else ""
        store.set(f"history/{rank}", history)
        if {store.get(f"history/{other}").decode() for other in route} == {history} and history and kept is not None:
            return kept
        self.discard(lambda communicator: communicator is kept and not mailbox.over)
        self.wait_for_aborts()
        backend = self._backends.create(store, route.index(rank), len(route))
        # NCCL connects two ranks at their first transfer, which blocks the host.
        sent, received = (torch.empty(len(route), dtype=torch.uint8, device=self.device) for _ in range(2))
        first = backend.alltoall_base(received, sent, [1] * len(route), [1] * len(route))
        communicator = Communicator(self._backends, backend, route, store, self.device, mailbox.generation)
        with self._lock:
            if mailbox.over:  # the next generation may have a communicator for this route already
                self._abort([communicator])
                raise PeerLost("the generation ended while a communicator was created", generation=mailbox.generation)
            self._kept[route] = communicator
            self.created += 1
        communicator.run(lambda backend: first, mailbox)
        return communicator

    def error_of(self, communicator: Communicator) -> str:
        """The error that has occurred in the background, or an empty string."""
        if error := self._backends.error_of(communicator.backend):
            return error
        if communicator.is_busy and communicator.launching.acquire(blocking=False):
            try:
                if not communicator.is_aborted:
                    self._backends.poll(communicator.backend)
            except RuntimeError as raised:
                return str(raised).partition("\n")[0]
            finally:
                communicator.launching.release()
        return ""

    def succeeded(self) -> None:
        """Operations were confirmed."""
        self._failures.clear()

    def failed(self, generation: int, error: str) -> None:
        """The backend has reported an error in a generation that had not ended."""
        self._failures[generation] = error.strip().partition("\n")[0]

    def check_usable(self) -> None:
        """Raise ConfigError if the backend keeps failing, because further recoveries would not help."""
        if len(failures := dict(self._failures)) >= FAILURES_MAX:
            raise ConfigError(
                f"cannot send tensors over {self._backends.name}: {failures[max(failures)]}; correct its settings, or "
                "pass --transport sockets"
            )

    def discard(self, chosen: Callable[[Communicator], bool] = lambda communicator: True) -> None:
        """Start to abort and destroy the chosen communicators. A generation that uses one must have ended."""
        with self._lock:
            if discarded := [self._kept.pop(one.route) for one in [*self._kept.values()] if chosen(one)]:
                self._abort(discarded)

    def wait_for_aborts(self) -> None:
        """Call it before the next launch: an abort waits for all kernels, even for one that waits for another rank."""
        wait(self._aborts)  # abort_all() has a deadline

    def _abort(self, communicators: list[Communicator]) -> None:
        def abort(communicator: Communicator) -> None:
            adopt(self.stream)
            communicator.is_aborted = True
            if communicator.launching.acquire(timeout=LAUNCH_S):
                communicator.launching.release()
            self._backends.abort(communicator.backend)

        started = in_background(lambda: abort_all(abort, communicators), "holdfast-abort")
        self._aborts = [*(one for one in self._aborts if not one.done()), started]
