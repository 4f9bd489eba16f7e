"""Derives defaults for `holdfast run` from the environment variables of a cluster scheduler. No I/O.

    command line  >  PET_* (torchrun's parser reads them)  >  MASTER_ADDR, MASTER_PORT  >  SLURM_*  >  torchrun's own

The variables are listed in sbatch(1) and srun(1) under "OUTPUT ENVIRONMENT VARIABLES". Invariant: a command that
specifies its rendezvous, or a single host, keeps that meaning inside any allocation.
"""

import argparse
import re
from collections.abc import Mapping
from typing import Any, Final

from holdfast.proto.errors import ConfigError

OPTIONS: Final = ("nnodes", "node_rank", "master_addr", "master_port", "rdzv_id", "signals_to_handle", "failure_domain")
"""The argparse names of the options for which `defaults` may return a value."""
MASTER_PORT: Final = 29500  # torchrun's default
JOB_PORTS: Final = range(20000, 30000)
"""Jobs that share a node need different ports. These are below the kernel's ephemeral range."""


def defaults(environment: Mapping[str, str], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the defaults that the environment provides for OPTIONS.

    `given` holds the parsed options, with None for those that were not specified. Raises ConfigError if a numeric
    variable is not a number.
    """
    found: dict[str, Any] = {}
    job = _number(environment, "SLURM_JOB_ID")
    if job:
        # `sbatch --signal=USR1@120` is the usual notice of a time limit; unhandled, it kills the agent.
        found["signals_to_handle"] = "SIGTERM,SIGINT,SIGHUP,SIGQUIT,SIGUSR1"
        if given["rdzv_file"]:
            found["rdzv_id"] = f"slurm-{environment.get('SLURM_ARRAY_JOB_ID', job)}"
            if "SLURM_ARRAY_JOB_ID" not in environment:  # one batch script may train several times
                found["rdzv_id"] += f".{environment.get('SLURM_STEP_ID', 'batch')}"
    *switches, _ = environment.get("SLURM_TOPOLOGY_ADDR", "").split(".")
    if switches and switches[-1] and environment.get("SLURM_TOPOLOGY_ADDR_PATTERN") != "node":
        found["failure_domain"] = f"switch={switches[-1]}"
    return found if given["standalone"] else found | _hosts(environment, given, job)


def _hosts(environment: Mapping[str, str], given: Mapping[str, Any], job: int) -> dict[str, Any]:
    found: dict[str, Any] = {}
    nodes = _number(environment, "SLURM_STEP_NUM_NODES")
    one_a_node = nodes > 1 and nodes == _number(environment, "SLURM_STEP_NUM_TASKS")
    if one_a_node and not given["rdzv_endpoint"]:
        found["nnodes"] = str(nodes)
    nnodes = given["nnodes"] or found.get("nnodes", "1")
    if nnodes in ("1", "1:1") or given["rdzv_backend"] != "static":
        return {}
    found["master_port"] = MASTER_PORT
    if one_a_node and nnodes == str(nodes):
        found["node_rank"] = _number(environment, "SLURM_NODEID")
        found["master_addr"] = first_host(environment.get("SLURM_STEP_NODELIST", ""))
        found["master_port"] = JOB_PORTS[job % len(JOB_PORTS)]
    if environment.get("MASTER_ADDR"):
        found["master_addr"] = environment["MASTER_ADDR"]
    found["master_port"] = _number(environment, "MASTER_PORT") or found["master_port"]
    return found


def first_host(nodelist: str) -> str:
    """The first name in a Slurm host list, such as "gpu007" for "gpu[007-009,012],login1"."""
    return re.sub(r"\[(\d+)[^\]]*\]", r"\1", nodelist).partition(",")[0]


def end_time(environment: Mapping[str, str]) -> float:
    """When the allocation ends, in seconds since the epoch; infinite if unknown. Raises ConfigError."""
    return _number(environment, "SLURM_JOB_END_TIME") or float("inf")


def is_closed(environment: Mapping[str, str], arguments: argparse.Namespace) -> bool:
    """Whether the job already has every host that it can get. Slurm replaces no node of a running allocation.

    The hosts of an array, a rendezvous file or a named endpoint may come from other allocations.
    """
    if arguments.rdzv_file or arguments.rdzv_endpoint or "SLURM_ARRAY_JOB_ID" in environment:
        return False
    nodes = _number(environment, "SLURM_STEP_NUM_NODES")
    return nodes > 1 and arguments.nnodes == str(nodes) == environment.get("SLURM_JOB_NUM_NODES")


def dns_may_lag(environment: Mapping[str, str]) -> bool:
    """Whether to wait for a host name that does not resolve. A Kubernetes pod has its name only once it runs."""
    return "KUBERNETES_SERVICE_HOST" in environment


def _number(environment: Mapping[str, str], name: str) -> int:
    text = environment.get(name) or "0"
    if not text.isdecimal():
        raise ConfigError(f"{name} in the environment must be a whole number, got {text!r}")
    return int(text)
