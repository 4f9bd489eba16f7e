"""A counter that threads wait on for changes of shared state. It carries no data, so no update can be lost.

    writer:  change the state ▸ bump()
    reader:  seen = changes.count ▸ read the state ▸ wait(seen, timeout) ▸ repeat

The service chains two counters. Local changes wake both peers and local threads, while changes on peers wake only local
threads. With a single counter, hosts would keep waking each other forever.
"""

import threading


class ChangeCounter:
    """Wakes threads that wait for a change. Each bump is forwarded to the counter `also`."""

    def __init__(self, also: ChangeCounter | None = None) -> None:
        self._condition = threading.Condition()
        self._count = 1
        self._also = also

    @property
    def count(self) -> int:
        """The current count. Read it before reading the state."""
        return self._count

    def bump(self) -> None:
        """Wake all waiters. Call it after changing the state."""
        with self._condition:
            self._count += 1
            self._condition.notify_all()
        if self._also is not None:
            self._also.bump()

    def wait(self, seen: int, timeout_s: float) -> int:
        """Wait up to `timeout_s` for the count to differ from `seen`, and return the count."""
        with self._condition:
            self._condition.wait_for(lambda: self._count != seen, timeout_s)
            return self._count
