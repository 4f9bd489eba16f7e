"""Deadlines for a job's start-up, until its first generation has formed. No I/O.

Before the first generation no other coordinator can take over, and the agents may not even know that the script
protects its state. So each agent decides by itself, from the coordinator's messages, whether the job can still start.
Nothing has been trained yet, so an agent that gives up exits with 75. tests/faults.md lists every wait of
the start-up with its deadline.
"""

from typing import Final

from ...messages import ClusterState

ARRIVAL_NS: Final = 20_000_000_000
"""Minimum time that a host gets to start its services after the rendezvous, however short --host-wait is."""
COORDINATOR_NS: Final = 15_000_000_000
"""Minimum time that the first host gets to notice a frozen coordinator and restart it."""


class StartupDeadlines:
    """The deadlines of one agent, counted from when its services are up."""

    def __init__(self, now_ns: int, *, hosts: int, wait_ns: int, lease_ns: int) -> None:
        """`hosts` is the number of hosts at the rendezvous, `wait_ns` is --host-wait and `lease_ns` is --host-lease."""
        self._began_ns = now_ns
        self._hosts = hosts
        self._wait_ns = wait_ns
        self._lease_ns = lease_ns
        self._lost_ns: int | None = None

    def overdue(self, now_ns: int, cluster: ClusterState, *, heard_ns: int, managed: bool) -> str:
        """Why the job cannot start any more; empty while it can, and once it has.

        Args:
            now_ns: The agent's clock.
            cluster: The newest cluster state that the agent has.
            heard_ns: When the agent last heard the coordinator.
            managed: Whether a rank of any host has connected to the coordinator.
        """
        if cluster.members:
            return ""
        if reason := self._unheard(now_ns, cluster, heard_ns):
            return reason
        lost = [host for host in cluster.hosts if host.index < self._hosts and host.lost]
        if managed or not lost:
            return ""  # the coordinator gives the ranks of a lost host to the others
        self._lost_ns = now_ns if self._lost_ns is None else self._lost_ns
        if now_ns - self._lost_ns <= self._wait_ns:
            return ""
        return (
            f"host {lost[0].index} ({lost[0].name}) was lost ({lost[0].lost}), and no rank has reached protect() or "
            f"a Trainer within {self._wait_ns / 1e9:g} s (--host-wait), so they are probably waiting for its ranks"
        )

    def lost_host(self, now_ns: int, cluster: ClusterState, *, heard_ns: int) -> str:
        """Describe a host of the rendezvous that is known to be gone, or return an empty string."""
        live = {host.liveness_port for host in cluster.hosts if not host.lost}  # a host that returns has a new number
        for host in cluster.hosts:
            if host.index < self._hosts and host.lost and host.liveness_port not in live:
                return f"host {host.index} ({host.name}) was lost ({host.lost})"
        return self._unheard(now_ns, cluster, heard_ns)

    def _unheard(self, now_ns: int, cluster: ClusterState, heard_ns: int) -> str:
        silence_ns = now_ns - max(heard_ns, self._began_ns)
        if silence_ns > max(COORDINATOR_NS, 2 * self._lease_ns):
            return f"the first host's coordinator has been silent for {silence_ns / 1e9:.0f} s"
        met = {host.index for host in cluster.hosts}
        missing = [str(index) for index in range(self._hosts) if index not in met]
        waited_ns = now_ns - self._began_ns
        if cluster.hosts and missing and waited_ns > max(ARRIVAL_NS, self._wait_ns):
            return f"host {', '.join(missing)} did not connect within {waited_ns / 1e9:.0f} s (--host-wait)"
        return ""
