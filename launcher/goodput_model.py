"""Models a job's goodput and survival for each redundancy, snapshot interval and checkpoint interval. No I/O.

    Workload, LayerCosts ──▶ place(): groups, memory, racks survived ──┬──▶ estimate() ──▶ Forecast ──▶ best_of()
                        └─▶ repartition(): speed while hosts are away ─┘

Failures are independent Poisson processes. Work that is saved every W seconds, under failures at rate r that cost R
seconds each, proceeds at rW / (exp(rW) - 1) * exp(-rR). This is Daly's model of checkpoint and restart, applied once to
snapshots and once to checkpoints on disk. The model ignores stragglers, silent corruption and site-wide outages.

It also ignores live replicas, inexact recovery and the loss of a quorum, so it underestimates the survival of a Trainer
with replicas and no parity.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from statistics import fmean
from typing import Any, Final

from holdfast.ckpt.parity.placement.groups import parts
from holdfast.ckpt.parity.placement.place import place, survivable
from holdfast.ckpt.parity.placement.redundancy import NONE, HostInfo, Redundancy, SlotInfo
from holdfast.proto.errors import ConfigError
from holdfast.proto.host_memory import protection_bytes
from holdfast.proto.planning.elastic_planner import Costs, repartition, step_seconds
from holdfast.proto.planning.plan import stages_of
from holdfast.proto.planning.planner import grid_plan
from holdfast.proto.recovery.interval import kept_fraction

MONTH_S: Final = 30 * 86400.0
CODES: Final = ((1, 1), (7, 1), (6, 2), (12, 4))
SNAPSHOT_INTERVALS: Final = (1, 2, 4, 8, 16, 32, 64)
CHECKPOINT_INTERVALS: Final = (10, 20, 50, 100, 200, 500, 1000, 2000, 5000)
PLACED_RACKS: Final = 32
PLACED_HOSTS: Final = 256
"""Stripes stay within groups, so a larger cluster repeats the placement of a part with this many racks and hosts."""
PLANNED_RANKS: Final = 512
EQUAL_GOODPUT: Final = 0.002
EQUAL_SURVIVAL: Final = 0.01


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """A job and its cluster. Failure counts are for the entire job, per 30 days."""

    hosts: int
    state: int
    """Bytes of weights and optimizer state, replicas counted once."""
    step_s: float
    ranks_per_host: int = 8
    rack_size: int = 1
    rank_failures: float = 0.0
    host_failures: float = 0.0
    rack_failures: float = 0.0
    repair_s: float = 0.0
    """Time until a lost host is replaced, while the job continues without it. 0 means that a spare is always ready."""
    stages: int = 1
    layers: int = 32
    days: float = 30.0

    @property
    def ranks(self) -> int:
        """Total number of ranks."""
        return self.hosts * self.ranks_per_host

    @property
    def away(self) -> float:
        """Mean number of hosts that are being repaired."""
        return (self.host_failures + self.rack_failures * self.rack_size) * self.repair_s / MONTH_S


@dataclass(frozen=True, slots=True, kw_only=True)
class LayerCosts:
    """Rates in GB/s and times in seconds.

    The defaults were measured on two cores; docs/adr/0022-goodput-model.md names the benchmark for each.
    """

    copy_rate: float = 6.2
    encode_rate: float = 9.9
    network_rate: float = 1.36
    disk_rate: float = 0.35
    rank_recovery_s: float = 0.11
    host_recovery_s: float = 0.29
    """Recovery times, excluding redone steps and the parts that grow with the state and the number of ranks."""
    coordinator_s: float = 0.000385
    """Coordinator time per rank of the job, in every recovery."""
    overlap: float = 0.0
    """Fraction of the copying and encoding time that is hidden behind training."""


@dataclass(frozen=True, slots=True)
class Forecast:
    """The predicted outcome of one configuration."""

    redundancy: str
    snapshot_every: int
    checkpoint_every: int
    goodput: float
    """Useful steps times the step time without snapshots, divided by wall time."""
    survival: float
    """Probability that the run completes without falling back to a checkpoint on disk."""
    disk_restores: float
    """Expected number of such fallbacks in the run."""
    memory: int
    """Bytes of snapshots and parity on a host."""
    lost: Mapping[str, float]
    """Fraction of time lost to each cause. Goodput is the product of 1 minus each fraction."""


@dataclass(frozen=True, slots=True)
class StopForecast:
    """Whether a stopped job saves its state within its grace period."""

    grace_s: float
    needed_s: float
    """The time to end the step, snapshot it and write it."""
    fits: bool
    needed_disk_rate: float
    """The rate in GB/s per host at which it would just fit."""


def forecast_stop(work: Workload, costs: LayerCosts, grace_s: float) -> StopForecast:
    """Predict a stop at the start of a step. The ranks get a quarter of the grace period to snapshot that step."""
    share_gb = work.state / work.hosts / 1e9
    settle_s = min(work.step_s + share_gb / work.ranks_per_host / costs.copy_rate, grace_s / 4)
    needed_s = settle_s + share_gb / costs.disk_rate
    return StopForecast(grace_s, needed_s, needed_s <= grace_s, share_gb / (grace_s - settle_s))


def codes_for(hosts: int) -> list[Redundancy]:
    """The usual redundancies, fitted to this number of hosts."""
    return list(dict.fromkeys([NONE, *(Redundancy(k, m).fitted(hosts) for k, m in CODES)]))


@cache
def _placed(work: Workload, code: Redundancy) -> tuple[Counter[int], float, float]:
    """Return host counts by group size, the fraction of racks whose loss is fatal, and parity bytes per state byte."""
    if code == NONE:
        return Counter({1: 1}), 1.0, 0.0
    size, share = work.rack_size, -(-work.state // work.hosts)
    count = min(work.hosts, size * max(PLACED_RACKS, PLACED_HOSTS // size))
    slots = [SlotInfo(host, host, share) for host in range(count)]
    hosts = [HostInfo(host, f"rack-{host // size}") for host in range(count)]
    placement = place(slots, hosts, code, 0)
    groups = Counter(len(group.hosts) for part in parts(slots, hosts, code, {}) for group in part for _ in group.hosts)
    racks = [range(first, first + size) for first in range(0, count, size)] if work.rack_failures else [range(0)]
    fatal = fmean(min(survivable(placement, rack).values()) < 0 for rack in racks)
    return groups, fatal, max(map(placement.parity_bytes, range(count))) / share


@cache
def _elastic_speed(work: Workload) -> float:
    """Mean relative speed while hosts are under repair, with equal layers repartitioned over the others."""
    away = work.away
    if not away:
        return 1.0
    replicas = max(1, min(work.ranks, PLANNED_RANKS) // work.stages)
    ranks, costs = replicas * work.stages, Costs((1.0,) * work.layers, (1,) * work.layers)
    full = stages_of(grid_plan(layers=work.layers, stages=work.stages, replicas=replicas, microbatches=8 * replicas))
    room = dict.fromkeys(range(ranks), 2 * max(stage.layers for stage in full))

    @cache
    def speed(lost: int) -> float:
        stages = repartition(full, range(max(0, ranks - lost)), costs, room=room)
        # A partition with fewer bubbles than the full job's was just as possible before the loss, so it is no gain.
        return min(1 - lost / ranks, step_seconds(full, costs) / step_seconds(stages, costs)) if stages else 0.0

    def without(hosts: int) -> float:
        lost, part = divmod(hosts * ranks / work.hosts, 1)
        return (1 - part) * speed(int(lost)) + part * speed(int(lost) + 1)

    poisson = [math.exp(n * math.log(away) - away - math.lgamma(n + 1)) for n in range(work.hosts)]
    return sum(p * without(n) for n, p in enumerate(poisson) if p > 1e-6)


def _at_least(m: int, n: int, p: float) -> float:
    """Probability of at least `m` events in `n` trials with probability `p`."""
    if n > 1000:  # a large cluster as one group, whose binomial coefficients overflow a float
        return max(0.0, 1 - sum(math.comb(n, i) * p**i * (1 - p) ** (n - i) for i in range(m)))
    return min(1.0, sum(math.comb(n, i) * p**i * (1 - p) ** (n - i) for i in range(m, n + 1)))


def _growing_s(work: Workload, costs: LayerCosts, k: int) -> float:
    """The part of a recovery's time that grows with the job's size. `k` shards are read for each lost one."""
    share_gb = work.state / work.hosts / 1e9
    restore_s = share_gb / work.ranks_per_host / costs.copy_rate
    return work.ranks * costs.coordinator_s + restore_s + k * share_gb / costs.network_rate


def estimate(work: Workload, costs: LayerCosts, code: Redundancy, every: int, checkpoint_every: int) -> Forecast:
    """Predict one configuration. An interval is stretched if its copy, parity or write takes longer."""
    groups, fatal_racks, parity = _placed(work, code)
    share_gb = work.state / work.hosts / 1e9
    copy_s, disk_s = share_gb / work.ranks_per_host / costs.copy_rate, share_gb / costs.disk_rate
    encode_s = share_gb / costs.encode_rate if code.m else 0.0
    protect_s = encode_s + share_gb * (1 + (code.m - 1) / code.k) / costs.network_rate if code.m else 0.0
    steps = every * max(1, math.ceil((copy_s + protect_s) / (every * work.step_s)))
    disk_steps = max(steps, checkpoint_every * math.ceil(disk_s / (checkpoint_every * work.step_s)))
    saving_s = (copy_s + encode_s) / steps + share_gb / costs.copy_rate / disk_steps
    step_s = work.step_s + (1 - costs.overlap) * saving_s

    rank_s = costs.rank_recovery_s + _growing_s(work, costs, 0) + copy_s
    host_s = costs.host_recovery_s + _growing_s(work, costs, code.k) + copy_s + protect_s
    # one write time of extra age, and one to read it
    from_disk_s = costs.host_recovery_s + _growing_s(work, costs, 0) + 2 * disk_s
    ranks, hosts, racks = (count / MONTH_S for count in (work.rank_failures, work.host_failures, work.rack_failures))
    # State is lost when m more hosts of the group fail before the first is rebuilt and parity is complete again.
    another = -math.expm1(-hosts / work.hosts * (host_s + step_s))
    fatal_hosts = sum(count * _at_least(code.m, size - 1, another) for size, count in groups.items()) / groups.total()
    fatal = hosts * fatal_hosts + racks * fatal_racks
    rebuilt = hosts + racks - fatal
    kept = {
        "saving": work.step_s / step_s,
        "redone steps": kept_fraction((ranks + rebuilt) * steps * step_s),
        "recoveries": math.exp(-ranks * rank_s - rebuilt * host_s),
        "returns to disk": kept_fraction(fatal * disk_steps * step_s) * math.exp(-fatal * from_disk_s),
        "missing hosts": _elastic_speed(work),
    }
    restores = fatal * work.days * 86400
    memory = protection_bytes(1e9 * share_gb, parity)
    lost = {cause: 1 - part for cause, part in kept.items()}
    goodput = math.prod(kept.values())
    return Forecast(str(code), every, checkpoint_every, goodput, math.exp(-restores), restores, memory, lost)


def estimates(
    work: Workload,
    costs: LayerCosts,
    codes: Sequence[Redundancy],
    snapshots: Sequence[int] = SNAPSHOT_INTERVALS,
    checkpoints: Sequence[int] = CHECKPOINT_INTERVALS,
) -> list[Forecast]:
    """One forecast per redundancy and snapshot interval, each with its best checkpoint interval."""
    return [
        max((estimate(work, costs, code, every, disk) for disk in checkpoints), key=lambda one: one.goodput)
        for code in codes
        for every in snapshots
    ]


def best_of(found: Sequence[Forecast]) -> Forecast:
    """Choose by goodput, break near ties by survival, and then by the least memory."""
    goodput = max(one.goodput for one in found)
    fast = [one for one in found if one.goodput >= goodput - EQUAL_GOODPUT]
    survival = max(one.survival for one in fast)
    safe = [one for one in fast if one.survival >= survival - EQUAL_SURVIVAL]
    least = min(one.memory for one in safe)
    return max((one for one in safe if one.memory <= 1.01 * least), key=lambda one: one.goodput)


def calibrated(costs: LayerCosts, work: Workload, events: Sequence[Mapping[str, Any]]) -> LayerCosts:
    """Update `costs` with the mean recovery times and checkpoint write rate in a job's event log.

    Raises:
        ConfigError: The log contains neither a recovery nor a checkpoint.
    """
    seen: dict[str, list[float]] = {"rank_recovery_s": [], "host_recovery_s": [], "disk_rate": []}
    k = 0
    for event in events:
        if event["event"] == "placement":
            k = event["k"]
        elif event["event"] == "checkpoint_written" and event["seconds"] > 0:
            seen["disk_rate"].append(event["bytes"] / work.hosts / event["seconds"] / 1e9)
        elif event["event"] == "recovery" and event["first_step"] is not None and "disk" not in event["sources"]:
            host = any("host" in cause for cause in event["causes"])
            # Detection is measured from the last sign of progress, which may be up to a step before the failure.
            seconds = event["total_ms"] / 1e3 - work.step_s + max(0.0, event["detect_ms"] / 1e3 - work.step_s)
            seen["host_recovery_s" if host else "rank_recovery_s"].append(seconds - _growing_s(work, costs, k * host))
    if not any(seen.values()):
        raise ConfigError("the event log has no recovery and no checkpoint; record some with holdfast chaos")
    return replace(costs, **{name: max(0.0, fmean(values)) for name, values in seen.items() if values})
