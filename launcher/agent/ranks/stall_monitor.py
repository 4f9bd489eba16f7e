"""Logs slow ranks, and detects a deadlock in which all ranks of a single-host job wait for each other."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ...processes import tell
from .watcher import Watcher

WARN_NS: Final = 30_000_000_000
STALL_NS: Final = 90_000_000_000
"""If all ranks of a single-host job wait this long, none of them is going to send anything."""


class StallMonitor:
    """Polled once a second by the supervisor. `on_stall` is called at every poll during a deadlock."""

    def __init__(self, watcher: Watcher, host: str, on_stall: Callable[[], None]) -> None:
        self._watcher = watcher
        self._host = host
        self._on_stall = on_stall
        self._warned = False

    def poll(self, *, managed: bool, several_hosts: bool) -> None:
        """Check the ranks once. With several hosts no deadlock is reported, since a remote rank may be working."""
        for line in self._watcher.slow():
            tell(line)
        waiting_ns = self._watcher.all_waiting_ns() if managed else 0
        if waiting_ns > WARN_NS and not self._warned:
            tell(f"all ranks of {self._host} have been waiting for peers for {waiting_ns // 10**9} s")
        self._warned = waiting_ns > WARN_NS
        if waiting_ns > STALL_NS and not several_hosts:
            self._on_stall()
