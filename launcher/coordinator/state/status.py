"""The tables of `holdfast status`, as plain values. No I/O."""

from collections.abc import Collection, Iterable, Mapping

from holdfast.ckpt.parity.placement.place import survivable
from holdfast.ckpt.parity.placement.redundancy import Placement
from holdfast.proto.planning.plan import Stage

from ...messages import Host
from .ranks import RankRecord


def host_rows(hosts: Iterable[Host], holders: Mapping[int, int]) -> list[dict[str, object]]:
    """One row per host. `holders` maps ranks to hosts."""
    return [
        {
            "host": host.index,
            "name": host.name,
            "address": host.address,
            "domain": host.domain,
            "connected": host.connected,
            "lost": host.lost,
            "drained": host.drained,
            "ranks": [rank for rank, holder in holders.items() if holder == host.index],
        }
        for host in hosts
    ]


def stage_rows(stages: Iterable[Stage], loads: Mapping[int, float]) -> list[dict[str, object]]:
    """One row per stage of a partition."""
    rows, begin = list[dict[str, object]](), 0
    for stage in stages:
        layers, load = f"{begin}-{begin + stage.layers - 1}", [loads[rank] for rank in stage.ranks]
        rows.append(
            {"layers": layers, "ranks": list(stage.ranks), "microbatches": list(stage.microbatches), "load": load}
        )
        begin += stage.layers
    return rows


def redundancy_row(
    placement: Placement | None, protected: tuple[int, int], lost: Collection[int], warning: str = ""
) -> dict[str, object] | None:
    """How many more hosts may be lost. `protected` holds the placement and newest step with complete parity."""
    if placement is None:
        return None
    complete = protected[0] == placement.number
    left = survivable(placement, lost)
    return {
        "code": f"rs:{placement.k}+{placement.m}",
        "placement": placement.number,
        "protected_step": protected[1] if complete else -1,
        "stripes": {stripe: count if complete else 0 for stripe, count in left.items()},
        "losses_tolerated": min(left.values(), default=0) if complete else 0,
        "warnings": [*placement.warnings, *([warning] if warning else [])],
    }


def rank_rows(
    ranks: Mapping[int, RankRecord], joined: Collection[int], hosts: Mapping[int, Host]
) -> list[dict[str, object]]:
    """One row per rank. `joined` lists the ranks that are waiting for a generation."""
    return [
        {
            "rank": rank,
            "incarnation": record.incarnation,
            "pid": record.pid,
            "host": hosts[record.host].name if record.host in hosts else "",
            "alive": record.alive,
            "connected": record.connected,
            "finished": record.finished,
            "joined": rank in joined,
        }
        for rank, record in ranks.items()
    ]
