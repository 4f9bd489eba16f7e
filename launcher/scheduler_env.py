"""What a cluster's scheduler says in the environment, as defaults for options of `holdfast run`. Pure.

    command line  >  PET_* (torchrun's parser reads them)  >  MASTER_ADDR, MASTER_PORT  >  SLURM_*  >  torchrun's own

The variables are those of sbatch(1) and srun(1), "OUTPUT ENVIRONMENT VARIABLES". Invariant: a command that says how
its hosts meet, or that it has one host, keeps that meaning inside any allocation.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from holdfast.proto.errors import ConfigError

OPTIONS: Final = ("nnodes", "node_rank", "master_addr", "master_port", "rdzv_id", "signals_to_handle", "failure_domain")
"""What `defaults` may have a value for, by argparse's names."""
MASTER_PORT: Final = 29500  # torchrun's
JOB_PORTS: Final = range(20000, 30000)
"""Jobs that share a node need different ports, below those that the kernel gives to connections."""


def defaults(environment: Mapping[str, str], given: Mapping[str, Any]) -> dict[str, Any]:
    """Values for OPTIONS, where the environment has one. `given`: the parsed options, None where nothing was said.

    Raises ConfigError for a variable that should be a number and is not.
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
    """The first name of a Slurm host list: "gpu007" of "gpu[007-009,012],login1"."""
    return re.sub(r"\[(\d+)[^\]]*\]", r"\1", nodelist).partition(",")[0]


def end_time(environment: Mapping[str, str]) -> float:
    """When the allocation ends, in seconds since 1970; infinite if nobody says. Raises ConfigError."""
    return _number(environment, "SLURM_JOB_END_TIME") or float("inf")


def names_come_late(environment: Mapping[str, str]) -> bool:
    """Whether a name that does not resolve is worth waiting for: a pod has one only once it runs."""
    return "KUBERNETES_SERVICE_HOST" in environment


def _number(environment: Mapping[str, str], name: str) -> int:
    text = environment.get(name) or "0"
    if not text.isdecimal():
        raise ConfigError(f"{name} in the environment must be a whole number, got {text!r}")
    return int(text)
