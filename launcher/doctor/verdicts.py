"""Turns what the hosts measured into passes, skips and failures. No I/O.

Each function takes the hosts' results in the order of their numbers. A result has the host's name under "host", and
"error" in place of its values if the measurement failed. Invariant: every failure has a remedy.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Literal

from holdfast.ckpt.parity.placement.redundancy import Redundancy
from holdfast.proto.host_memory import protection_bytes
from holdfast.proto.units import format_size

Result = Mapping[str, Any]
Results = Sequence[Result]
GIB: Final = 1 << 30
PROCESS_BYTES: Final = GIB // 2
"""Allowed for each rank, and once for the agent with its services."""
NAMED_MAX: Final = 3
SLOW_FRACTION: Final = 0.6
"""A link that has lost half of its lanes is below this fraction of a sound one."""
RATES: Final = {
    "copy rate": (1.0, "stop other work on the host, and check each GPU's PCIe link with nvidia-smi -q"),
    "network rate": (
        0.1,
        "open all TCP ports between the hosts, and select a fast interface with --local-addr or "
        "HOLDFAST_PARITY_SOCKET_IFNAME",
    ),
}
"""The default minimum in GB/s, and the remedy. Any sound PCIe link or gigabit network reaches these."""
JOB_REMEDY: Final = "look up the message in docs/troubleshooting.md, or report it with the output of --json"
CONTEXT_REMEDY: Final = (
    "each context takes about 500 MiB: look for a package that uses CUDA when it is imported, or hide the other GPUs "
    "from each rank with --virtual-local-rank"
)


@dataclass(frozen=True, slots=True)
class Check:
    """One line of the report. `hosts` has the results that it is based on."""

    name: str
    status: Literal["pass", "skip", "fail"]
    detail: str
    remedy: str = ""
    hosts: Results = ()


def failure(name: str, hosts: Results, remedy: str, problem: Callable[[Result], Any] = lambda _: "") -> Check | None:
    """The failed check that names the hosts with an error or a `problem`, or None if there is no such host."""
    found = [f"{one['host']}: {text}" for one in hosts if (text := one.get("error") or problem(one))]
    more = f"; and {len(found) - NAMED_MAX} more hosts" if len(found) > NAMED_MAX else ""
    return Check(name, "fail", "; ".join(found[:NAMED_MAX]) + more, remedy, hosts) if found else None


def with_warning(check: Check, key: str, warning: str) -> Check:
    """Add a warning if `key` is true for a host. The status stays, because jobs can run there."""
    if not (count := sum(bool(host.get(key)) for host in check.hosts)):
        return check
    return replace(check, detail=f"{check.detail}; warning for {count} of {len(check.hosts)} hosts: {warning}")


def versions(hosts: Results) -> Check:
    """Every library must have the needed names, and the same version on all hosts. An untested one gets a warning."""
    if failed := failure("versions", hosts, "install a tested version", lambda one: ", ".join(one["problems"])):
        return failed
    first = hosts[0]["versions"]

    def differences(one: Result) -> str:
        pairs = ((name, one["versions"].get(name, "none"), first.get(name, "none")) for name in first | one["versions"])
        return ", ".join(f"{name} is {own}, but {other} on host 0" for name, own, other in pairs if own != other)

    passed = Check("versions", "pass", ", ".join(f"{name} {one}" for name, one in first.items()), hosts=hosts)
    passed = with_warning(passed, "warnings", "; ".join(hosts[0].get("warnings", ())))
    return failure("versions", hosts, "install the same environment on every host", differences) or passed


def devices(hosts: Results) -> Check:
    """torch must be able to use a host's GPUs, and all devices must be of one model."""

    def problem(one: Result) -> str:
        if one["has_gpu"] and one["devices"] == ["CPU"]:
            return "it has a GPU that torch cannot use"
        if one.get("faults"):
            return ", ".join(one["faults"])
        models = sorted({*one["devices"], *hosts[0].get("devices", ())[:1]})
        return f"{' and '.join(models)} compute different bits" if models[1:] else ""

    remedy = "use sound GPUs of one model, and a build of torch that matches their driver (see nvidia-smi)"
    return failure("devices", hosts, remedy, problem) or Check(
        "devices", "pass", f"{sum(len(one['devices']) for one in hosts)} x {hosts[0]['devices'][0]}", hosts=hosts
    )


def memory(hosts: Results, state_bytes: int) -> Check:
    """A host needs room for its processes, and for the snapshots and parity of its share of the state."""
    code = Redundancy.parse("auto", len(hosts))
    parity_fraction = code.m / code.k if code.k else 0.0
    per_state_byte = protection_bytes(GIB, parity_fraction) / GIB / len(hosts)

    def problem(one: Result) -> str:
        needed = (one["ranks"] + 1) * PROCESS_BYTES + protection_bytes(state_bytes / len(hosts), parity_fraction)
        text = f"{format_size(one['available_bytes'])} is available ({one['limit']}), {format_size(needed)} is needed"
        return text if one["available_bytes"] < needed else ""

    remedy = "raise the memory limit of the container or allocation, stop other work, or use more hosts"
    if failed := failure("memory", hosts, remedy, problem):
        return failed
    least = min(one["available_bytes"] for one in hosts)
    fits = min(one["available_bytes"] - (one["ranks"] + 1) * PROCESS_BYTES for one in hosts) / per_state_byte
    text = f"{format_size(least)} is available on each host, enough to protect {format_size(fits)} of state in total"
    return Check("memory", "pass", text, hosts=hosts)


def locked_memory(hosts: Results, remedy: str) -> Check:
    """A low RLIMIT_MEMLOCK is a failure only where NCCL would use RDMA."""
    name = "RLIMIT_MEMLOCK"
    if failed := failure(name, hosts, remedy, lambda one: one["problem"]):
        return failed
    limits = [one["limit_bytes"] for one in hosts if one["limit_bytes"] is not None]
    text = f"{format_size(min(limits))}" if limits else "unlimited, or lifted by CAP_IPC_LOCK"
    if limits and not any(one["rdma"] for one in hosts):
        return Check(name, "skip", f"{text}, which matters only for GPUs with RDMA", hosts=hosts)
    return Check(name, "pass", text, hosts=hosts)


def rate(name: str, hosts: Results, given_gb_per_s: float) -> Check:
    """Every host must reach the minimum. The default one does not apply to a rate that a busy host took part in."""
    default, remedy = RATES[name]
    least = given_gb_per_s or default

    def described(one: Result) -> str:
        return f"{one['gb_per_s']:.3g} GB/s {one['path']}"

    def problem(one: Result) -> str:
        slow = one["gb_per_s"] < least and (given_gb_per_s or not one["busy"])
        return f"{described(one)}, below {least:g} GB/s" if slow else ""

    if failed := failure(name, hosts, remedy, problem):
        return failed
    slowest = min(hosts, key=lambda one: one["gb_per_s"])
    if slowest["gb_per_s"] < least:
        return Check(name, "skip", f"only {described(slowest)}, but the CPUs are busy with other work", hosts=hosts)
    return Check(name, "pass", described(slowest) + ", the lowest of all hosts" * (len(hosts) > 1), hosts=hosts)


def collectives(hosts: Results, given_gb_per_s: float) -> Check:
    """A host is slow if it is slow with each of its partners: against the minimum, or against the fastest pair."""
    name = "collectives"
    remedy = "check that host's network cards and cables (ibstat), and NCCL_SOCKET_IFNAME and NCCL_IB_HCA"
    if failed := failure(name, hosts, remedy):
        return failed
    pairs = [pair for host in hosts for pair in host["pairs"]]
    rates = [pair["gb_per_s"] for pair in pairs]
    least = given_gb_per_s or max(RATES["network rate"][0], SLOW_FRACTION * max(rates))
    is_disturbed = not given_gb_per_s and any(host["busy"] for host in hosts)

    def slow_pairs(host: Result) -> list[str]:
        return [
            pair.get("error") or f"{pair['gb_per_s']:.3g} GB/s with host {pair['partner']}, below {least:.3g} GB/s"
            for pair in host["pairs"]
            if "error" in pair or (pair["gb_per_s"] < least and not is_disturbed)
        ]

    def slow_host(host: Result) -> str:
        return ", and ".join(slow) if len(slow := slow_pairs(host)) == len(host["pairs"]) else ""

    failed = failure(name, hosts, remedy, slow_host)
    if failed := failed or failure(name, hosts, remedy, lambda host: "".join(slow_pairs(host))):
        return failed
    text = f"{min(rates):.3g} to {max(rates):.3g} GB/s between pairs of hosts, over {pairs[0]['backend']}"
    if min(rates) < least:
        return Check(name, "skip", f"{text}, but the CPUs are busy with other work", hosts=hosts)
    return Check(name, "pass", text, hosts=hosts)


def checkpoints(hosts: Results, place: str) -> Check:
    """Every host must have written, read and removed a checkpoint."""
    remedy = (
        "check the bucket's name, and each host's endpoint, credentials and permissions"
        if "://" in place
        else "use a writable folder with free space that all hosts share, or an s3:// or gs:// URL"
    )
    read = "verified by another host" if hosts[1:] else "verified"
    passed = Check("checkpoints", "pass", f"a checkpoint was written to {place}, {read} and removed", hosts=hosts)
    return failure("checkpoints", hosts, remedy) or passed


def recovery(name: str, hosts: Results) -> Check:
    """The job must have survived its faults, which the first host records, with the same bits on every host."""
    remedy = "test the devices (dcgmi diag -r 3), set NCCL_ALGO and NCCL_PROTO, or report it with the output of --json"
    return (
        failure(name, hosts, JOB_REMEDY)
        or failure(name, hosts, JOB_REMEDY, lambda one: one is hosts[0] and not one["survived"] and one["faults"])
        or failure(name, hosts, remedy, lambda one: not one["identical"] and one["state"])
        or failure(name, hosts, CONTEXT_REMEDY, lambda host: "; ".join(host["foreign_contexts"]))
        or Check(name, "pass", f"{hosts[0]['faults']}; bit-identical to the run without faults", hosts=hosts)
    )
