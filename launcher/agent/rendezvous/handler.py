"""The rendezvous handler that torch's agent is given. It wraps the handler of the backend that the user has chosen."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

from ..torch_compat import stop_heartbeats


class AgentRendezvous:
    """Decides when waiting hosts restart the ranks, and lets a job outlive the host of the rendezvous.

    It is no subclass of torch's RendezvousHandler, whose default methods would hide those of the backend.
    """

    def __init__(self, handler: Any, count: Callable[[Callable[[], int]], int]) -> None:
        """`count` gets the backend's num_nodes_waiting(), and returns the number that torch sees."""
        self._handler = handler
        self._count = count
        self._is_detached = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._handler, name)

    @property
    def join_timeout(self) -> timedelta | None:
        """That of a c10d or static rendezvous. None for another backend."""
        limits = getattr(getattr(self._handler, "settings", None), "timeout", None)
        timeout = getattr(limits, "join", getattr(self._handler, "timeout", None))
        return timeout if isinstance(timeout, timedelta) else None

    def num_nodes_waiting(self) -> int:
        """torch restarts all ranks when this is above 0."""
        return self._count(self._handler.num_nodes_waiting)

    def detach(self) -> None:
        """Stop contacting the store, both for heartbeats and when torchrun exits."""
        if not self._is_detached:
            stop_heartbeats(self._handler)
        self._is_detached = True

    def shutdown(self) -> bool:
        """Close the rendezvous, unless it is detached."""
        return self._is_detached or bool(self._handler.shutdown())
