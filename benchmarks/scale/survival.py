"""Compute which simultaneous host and rack failures each redundancy survives, using the real placement code.

Each host has one slot, and all snapshots have the same size. No processes are started. The exact figures count every
set of lost hosts: stripes never leave their group, so subsets are counted per group and the counts are multiplied. As a
check, the same fraction is sampled with `lost_slots`, which shares no code with the count.
Prints Markdown tables, with fractions for 1 to 4 lost hosts, or 1 and 2 lost racks.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import random
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.testing.oracles import lost_slots
from holdfast.ckpt.parity.placement.place import place
from holdfast.ckpt.parity.placement.redundancy import HostInfo, Placement, Redundancy, SlotInfo

POLICIES = [Redundancy(1, 1), Redundancy(7, 1), Redundancy(6, 2), Redundancy(8, 3), Redundancy(12, 4)]
NAMES = {Redundancy(1, 1): "mirror", Redundancy(7, 1): "xor (7+1)"}
HOSTS = (16, 128)
RACK = {16: 4, 128: 8}
LOSSES = (1, 2, 3, 4)
IMAGE_BYTES = 1 << 30


def layout(hosts: int, redundancy: Redundancy, rack: int = 1) -> Placement:
    domains = [f"host-{h}" if rack == 1 else f"rack-{h // rack}" for h in range(hosts)]
    return place(
        [SlotInfo(h, h, IMAGE_BYTES) for h in range(hosts)],
        [HostInfo(h, domain) for h, domain in enumerate(domains)],
        redundancy,
        0,
    )


def masks_of(placement: Placement) -> set[int]:
    """The sets of hosts that share a stripe, as bit masks."""
    host_of = {slot.slot: slot.host for slot in placement.slots}
    return {
        sum(1 << host for host in {*(host_of[chunk.slot] for chunk in stripe.data), *stripe.parity})
        for stripe in placement.stripes
    }


def survives(masks: Iterable[int], m: int, lost: Collection[int]) -> bool:
    gone = sum(1 << host for host in lost)
    return all((mask & gone).bit_count() <= m for mask in masks)


def groups_of(masks: Collection[int]) -> list[tuple[list[int], list[int]]]:
    """Return the hosts and stripe masks of each group. A group is a set of hosts that no stripe leaves."""
    parts: list[int] = []
    for mask in masks:
        touching = [part for part in parts if part & mask]
        parts = [part for part in parts if not part & mask]
        for part in touching:
            mask |= part
        parts.append(mask)
    return [
        ([h for h in range(part.bit_length()) if part >> h & 1], [mask for mask in masks if mask & part])
        for part in parts
    ]


def times(a: Sequence[int], b: Sequence[int], most: int) -> list[int]:
    """Convolve two lists that count the ways to lose 0, 1, ... hosts, up to `most` hosts."""
    total = [0] * (most + 1)
    for (i, x), (j, y) in itertools.product(enumerate(a), enumerate(b)):
        if i + j <= most:
            total[i + j] += x * y
    return total


def exact(masks: Collection[int], m: int, hosts: int, most: int) -> list[float]:
    """Return the exact fraction of sets of f lost hosts that lose no state, for f = 0..most."""
    counts = [1]
    for members, own in groups_of(masks):
        within = [
            sum(survives(own, m, lost) for lost in itertools.combinations(members, f))
            for f in range(min(most, len(members)) + 1)
        ]
        counts = times(counts, within, most)
    return [count / math.comb(hosts, f) for f, count in enumerate(counts)]


def drawn(placement: Placement, losses: int, trials: int, rng: random.Random) -> float:
    hosts = [host.host for host in placement.hosts]
    return sum(not lost_slots(placement, rng.sample(hosts, losses)) for _ in range(trials)) / trials


def host_losses(hosts: int, trials: int, rng: random.Random) -> list[dict[str, Any]]:
    rows = []
    for redundancy in POLICIES:
        placement = layout(hosts, redundancy)
        masks = masks_of(placement)
        sizes = sorted(len(members) for members, _ in groups_of(masks))
        parity = sum(placement.parity_bytes(h) for h in range(hosts))
        # A trial examines every stripe, so larger clusters get fewer trials.
        tries = max(500, trials * 16 // hosts)
        rows.append(
            {
                "hosts": hosts,
                "policy": NAMES.get(redundancy, str(redundancy)),
                "groups": f"{len(sizes)} of {sizes[0]}" + (f"-{sizes[-1]}" if sizes[0] != sizes[-1] else ""),
                "exact": exact(masks, redundancy.m, hosts, LOSSES[-1])[1:],
                "drawn": [drawn(placement, f, tries, rng) for f in LOSSES],
                "trials": tries,
                "memory": parity / (hosts * IMAGE_BYTES),
            }
        )
    return rows


def rack_losses(hosts: int) -> list[dict[str, Any]]:
    """Compute rack failures for a placement by rack labels, and for the usual groups of adjacent hosts."""
    rack, rows = RACK[hosts], []
    racks = [range(first, first + rack) for first in range(0, hosts, rack)]
    for redundancy in POLICIES:
        placement = layout(hosts, redundancy, rack)
        labelled = masks_of(placement)
        sizes = [len(members) for members, _ in groups_of(masks_of(layout(hosts, redundancy)))]
        ends = list(itertools.accumulate(sizes, initial=0))
        adjacent = [sum(1 << h for h in range(a, b)) for a, b in itertools.pairwise(ends)]

        def fraction(masks: Collection[int], lost: int, m: int = redundancy.m) -> float:
            sets = list(itertools.combinations(racks, lost))
            return sum(survives(masks, m, [h for part in chosen for h in part]) for chosen in sets) / len(sets)

        rows.append(
            {
                "hosts": hosts,
                "rack": rack,
                "policy": NAMES.get(redundancy, str(redundancy)),
                "labelled": [fraction(labelled, lost) for lost in (1, 2)],
                "adjacent": [fraction(adjacent, lost) for lost in (1, 2)],
                "memory": sum(placement.parity_bytes(h) for h in range(hosts)) / (hosts * IMAGE_BYTES),
                "warnings": placement.warnings,
            }
        )
    return rows


def spreading(trials: int, rng: random.Random) -> list[dict[str, Any]]:
    """Compute the probability that m + 1 failures lose state, for stripes in groups, rotated, and on random hosts."""
    hosts, rows = HOSTS[-1], []
    for redundancy in (Redundancy(6, 2), Redundancy(12, 4)):
        n, m = redundancy.k + redundancy.m, redundancy.m
        chance = {sum(1 << h for h in rng.sample(range(hosts), n)) for _ in range(hosts)}
        lost = sum(not survives(chance, m, rng.sample(range(hosts), m + 1)) for _ in range(trials))
        fatal = {
            "in groups": 1 - exact(masks_of(layout(hosts, redundancy)), m, hosts, m + 1)[-1],
            # Stripe i on hosts i..i+n-1: a fatal set is its first host and m of the n - 1 that follow.
            "rotated over all": hosts * math.comb(n - 1, m) / math.comb(hosts, m + 1),
            "over hosts drawn by chance": lost / trials,
        }
        rows.append({"hosts": hosts, "policy": str(redundancy), "losses": m + 1, "fatal": fatal, "trials": trials})
    return rows


@row(
    option("--trials", type=int, default=20_000, help="sampled sets of lost hosts per cell at 16 hosts"),
    option("--seed", type=int, default=0),
    option("--out", type=Path, help="write all figures as JSON to this file"),
    prints_json=lambda _: False,
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    rng = random.Random(arguments.seed)
    tables = {
        "host_losses": [line for hosts in HOSTS for line in host_losses(hosts, arguments.trials, rng)],
        "rack_losses": [line for hosts in HOSTS for line in rack_losses(hosts)],
        "spreading": spreading(5 * arguments.trials, rng),
    }
    if arguments.out:
        arguments.out.write_text(json.dumps({"benchmark": "survival", "seed": arguments.seed, **tables}, indent=1))
    yield from itertools.chain(*tables.values())


if __name__ == "__main__":
    exec_row("survival")
