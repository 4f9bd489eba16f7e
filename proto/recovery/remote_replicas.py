"""Chooses the replica on another host that saves a rank's last step if none survives on its own. No I/O."""

from collections import defaultdict
from collections.abc import Iterable, Mapping


def remote_replicas(replicas: Iterable[int], hosts: Mapping[int, int]) -> dict[int, int]:
    """Map each replica to one on the next host, so that they share the work. Empty if all are on one host."""
    by_host = defaultdict(list)
    for rank in sorted(hosts.keys() & set(replicas)):
        by_host[hosts[rank]].append(rank)
    ring = list(by_host.values()) if len(by_host) > 1 else []
    pairs = zip(ring, [*ring[1:], *ring[:1]], strict=True)
    return {rank: following[place % len(following)] for ranks, following in pairs for place, rank in enumerate(ranks)}
