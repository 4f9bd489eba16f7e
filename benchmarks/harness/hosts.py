"""Jobs with one rank on each of several emulated hosts. The hosts are network namespaces, which need root."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from holdfast.benchmarks.harness.launch import job_command, rendezvous_options
from holdfast.launcher.chaos.namespaces import EmulatedHost, EmulatedHosts

PORT = 29400
"""Every port is free in a new network namespace."""
LONG_LEASES = ("--host-lease", "20", "--lease-min", "10")
"""The hosts share this machine's cores. Long leases prevent a slow host from being declared lost."""


def rendezvous(hosts: EmulatedHosts) -> list[str]:
    """Return the launcher options for a job that meets on the first host."""
    return rendezvous_options(len(hosts), f"{hosts[0].address}:{PORT}")


def host_folder(folder: Path, index: int) -> Path:
    """Return a host's working directory, which holds its `log` and `events.jsonl`."""
    return folder / f"host{index}"


def start_on(
    host: EmulatedHost, command: Sequence[str], folder: Path, env: Mapping[str, str] | None = None
) -> subprocess.Popen[bytes]:
    """Start a command on a host. The process is killed when the hosts are closed."""
    cwd = host_folder(folder, host.index)
    cwd.mkdir(parents=True, exist_ok=True)
    with (cwd / "log").open("ab") as log:
        return subprocess.Popen(
            [*host.enter(), *command],
            env={**os.environ, "PYTHONSAFEPATH": "1", "OMP_NUM_THREADS": "1", **host.environment(), **(env or {})},
            cwd=cwd,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )


def start_job(
    hosts: EmulatedHosts,
    folder: Path,
    module: str,
    *arguments: object,
    options: Sequence[str],
    env: Mapping[str, str] | None = None,
) -> list[subprocess.Popen[bytes]]:
    """Start `holdfast run` on every host, and return the agents."""
    shared = [*rendezvous(hosts), *LONG_LEASES, "--events", "events.jsonl", *options]
    return [start_on(host, job_command(module, *arguments, ranks=1, options=shared), folder, env) for host in hosts]
