"""Decides whether a generation waits for a silent host that may hold the state that it needs. No I/O."""

from holdfast.proto.messages.agent import Announce

from ...messages import Host
from ..state.actions import Action, Probe
from ..state.hosts import PROBE_NS, HostBook


class HostWait:
    """Two waits: for a host whose lease is still running, and for one that was recently declared lost."""

    def __init__(self, book: HostBook) -> None:
        self._book = book
        self._silent: list[Host] = []  # hosts with a running lease that the next Form waits for
        self.awaits_return = False
        """Whether there is nothing to resume from unless a host that was declared lost returns."""

    def wait_for_newer_step(self, step: int) -> bool:
        """Wait if a silent host without ranks holds a step after `step`. It returns, or is lost, within a lease."""
        silent = [host for host in self._book.live().values() if not host.answers]
        held = [(host, steps) for host in silent for one in host.held for steps in one.held.values()]
        self._silent = [host for host, steps in held if any(later > step for later in steps)]
        return bool(self._silent)

    def end_if_answered(self) -> bool:
        """End that wait if one of the silent hosts answers again, and return whether one did."""
        answered = any(host.answers for host in self._silent)
        if answered:
            self._silent = []
        return answered

    def wait_for_return(self, now_ns: int) -> list[Action] | None:
        """Wait for lost hosts that may only be cut off from the network. Returns None if there are none."""
        silent = self._book.may_return(now_ns)
        if not silent:
            return None
        announced, self.awaits_return = self.awaits_return, True
        names = ", ".join(sorted({host.name for host in silent}))
        return [] if announced else [Announce(f"state is missing: waiting briefly for host {names} to return")]

    def probe_lost(self, now_ns: int) -> list[Action] | None:
        """Probe those hosts, which gives their agents the leader's address. Returns None if none can still return."""
        silent = self._book.may_return(now_ns)
        due = [host for host in silent if now_ns - host.asked_ns >= PROBE_NS]
        for host in due:
            host.asked_ns = now_ns
        return [Probe(host.index, host.liveness_port) for host in due] if silent else None
