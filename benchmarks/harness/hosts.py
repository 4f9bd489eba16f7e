"""Jobs with one rank on each of several emulated hosts. The hosts are network namespaces, which need root."""

from pathlib import Path

from holdfast.benchmarks.harness.launch import rendezvous_options
from holdfast.launcher.trial.faults.namespaces import EmulatedHost, EmulatedHosts

PORT = 29400
"""Every port is free in a new network namespace."""
LONG_LEASES = ("--host-lease", "20", "--lease-min", "10")
"""The hosts share this machine's cores. Long leases prevent a slow host from being declared lost."""


def rendezvous(hosts: EmulatedHosts, spares: int = 0) -> list[str]:
    """Return the launcher options for a job that meets on the first host."""
    return rendezvous_options(len(hosts) - spares, f"{hosts[0].address}:{PORT}")


def on_host(host: EmulatedHost) -> list[str]:
    """Return the prefix that runs a command on a host. The process is killed when the hosts are closed."""
    own = host.environment()
    shared = Path(own["HOME"]).parents[1] / "state"  # Each host has its own home folder, but all need one secret.
    return [*host.enter(), "env", f"XDG_STATE_HOME={shared}", *map("=".join, own.items())]


def require_hosts() -> None:
    """Exit with code 2 unless this machine can emulate hosts."""
    if reason := EmulatedHosts.available():
        print(f"not run: {reason}")
        raise SystemExit(2)
