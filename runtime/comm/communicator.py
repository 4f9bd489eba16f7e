"""torch.distributed communicators that outlive generations.

Each communicator is a backend (NCCL, gloo, or a registered one) created directly over a store, so the script's default
process group is not involved. When a generation ends, the communicators with an operation in progress are aborted and
the idle ones are kept: creating an NCCL communicator takes seconds.

Invariant: an operation that was aborted never counts as complete. An aborted NCCL kernel returns without an error and
leaves garbage in its output.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any, Final

import torch
import torch.distributed as dist
from torch.distributed import Store

from holdfast.proto.errors import ConfigError, PeerLost

from ..background import in_background
from ..device.streams import Mark, SideStream, adopt
from .backends import Backends, abort_all
from .mailbox import Mailbox

FAILURES_MAX: Final = 5
"""A backend that fails in this many generations, with no complete operation in between, is misconfigured."""
Operation = Callable[[Any], dist.Work]
"""Launches one operation on a backend."""


@dataclass(frozen=True, slots=True)
class Route:
    """The ranks of a communicator: (sender, receiver) for a link, or all of them in ascending order for collectives."""

    ranks: tuple[int, ...]
    is_link: bool


class Communicator:
    """One backend and the stream on which its operations are launched. One thread at a time runs operations."""

    def __init__(self, backend: Any, store: Store, stream: SideStream, generation: int) -> None:
        self.backend, self.stream = backend, stream
        self._store = store  # the backend does not keep the Python object alive
        self._generation, self._completed = generation, 0
        self._lock = threading.Lock()
        self._busy = self._aborted = False

    @property
    def history(self) -> str:
        """Equal on all ranks only if they have the same communicator and no operation is left over in it."""
        return f"{self._generation}:{self._completed}"

    def run(self, operation: Operation, ready: Mark, mailbox: Mailbox) -> None:
        """Launch an operation once `ready` is reached, and wait until it has completed on the device.

        Raises:
            Fenced, PeerLost: The mailbox's generation has ended.
            RuntimeError: The backend failed.
        """
        with self._lock:
            mailbox.check()
            self._busy = True
        with self.stream.after(ready):
            operation(self.backend).wait()
        with self._lock:
            if self._aborted:
                raise PeerLost("the operation was aborted", generation=mailbox.generation)
            self._busy = False
            self._completed += 1

    def condemn(self, *, only_if_busy: bool = False) -> bool:
        """Let no operation complete from now on, which must precede an abort. Returns whether that is now so."""
        with self._lock:
            self._aborted |= self._busy or not only_if_busy
            return self._aborted


class Communicators:
    """The communicators of one rank. Any thread may call."""

    def __init__(self, backends: Backends, device: torch.device) -> None:
        self.device = device
        self.created = 0
        """How many communicators this rank has created."""
        self._backends = backends
        self._lock = threading.Lock()
        self._kept: dict[Route, Communicator] = {}
        self._failures: dict[int, str] = {}  # by generation

    def connect(self, route: Route, rank: int, store: Store, mailbox: Mailbox) -> Communicator:
        """The communicator of a route: the kept one if all of its ranks agree, or else a new one.

        All ranks of the route call this, each from a thread that then runs the communicator's operations.
        """
        with self._lock:
            kept = self._kept.get(route)
        history = kept.history if kept is not None else ""
        store.set(f"history/{rank}", history)
        if {store.get(f"history/{other}").decode() for other in route.ranks} == {history} and kept is not None:
            adopt(kept.stream.stream)
            return kept
        self._discard(lambda other, communicator: communicator is kept)
        # torch has only 32 CUDA streams of each priority. Two routes on one stream could block each other.
        stream = kept.stream if kept is not None else SideStream(self.device)
        adopt(stream.stream)
        backend = self._backends.create(store, route.ranks.index(rank), len(route.ranks))
        communicator = Communicator(backend, store, stream, mailbox.generation)
        with self._lock:
            if not mailbox.over:  # otherwise the next generation may have a communicator for this route already
                self._kept[route] = communicator
                self.created += 1
                return communicator
        self._abort([communicator])
        raise PeerLost("the generation ended while a communicator was created", generation=mailbox.generation)

    def abort_busy(self) -> None:
        """Abort the operations of a generation whose mailbox has failed. Does not wait."""
        self._discard(lambda route, communicator: communicator.condemn(only_if_busy=True))

    def keep_only(self, ranks: Collection[int]) -> None:
        """Destroy the communicators that have any other rank."""
        self._discard(lambda route, communicator: not set(route.ranks) <= set(ranks))

    def succeeded(self) -> None:
        """An operation has completed."""
        self._failures.clear()

    def failed(self, generation: int, error: Exception) -> None:
        """The backend has raised an error in a generation that had not ended."""
        self._failures[generation] = str(error).strip().partition("\n")[0]

    def check_usable(self) -> None:
        """Raise ConfigError if the backend keeps failing, because further recoveries would not help."""
        if len(failures := dict(self._failures)) >= FAILURES_MAX:
            raise ConfigError(
                f"cannot send tensors over {self._backends.name}: {failures[max(failures)]}; correct its settings, or "
                "pass --transport sockets"
            )

    def _discard(self, chosen: Callable[[Route, Communicator], bool]) -> None:
        with self._lock:
            routes = [route for route, communicator in self._kept.items() if chosen(route, communicator)]
            discarded = [self._kept.pop(route) for route in routes]
        if discarded:
            self._abort(discarded)

    def _abort(self, communicators: list[Communicator]) -> None:
        def abort(communicator: Communicator) -> None:
            adopt(communicator.stream.stream)
            self._backends.abort(communicator.backend)

        for communicator in communicators:
            communicator.condemn()
        in_background(lambda: abort_all(abort, communicators), "holdfast-abort")
