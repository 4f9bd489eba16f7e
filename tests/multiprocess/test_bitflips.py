"""A flipped bit in kept state is found by whoever reads it, counts as missing, and is made up for from elsewhere.

Flips are made through a mapping of the memory itself, as a fault of the memory would be, behind the back of the
manager and of the protector. The other readers: ranks (test_survival.py), the saver (unit/test_saver.py).
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator

import pytest

from holdfast.ckpt.parity.client import PARITY_SLOT
from holdfast.proto.errors import SnapshotCorrupt, SnapshotError

from support.protected import Cluster, Host, cluster, image_bytes, wait_for

SIZES = {0: 700_001, 1: 1_300_007, 2: 200_003, 3: 1_048_576}
STEPS = itertools.count(1)


@pytest.fixture(scope="module")
def made() -> Iterator[Cluster]:
    """Four hosts, of which any one may be lost."""
    with cluster(SIZES, 4) as hosts:
        hosts.tell(hosts.place((3, 1)))
        yield hosts


@pytest.fixture
def step(made: Cluster) -> int:
    """A step of its own for each test, protected."""
    number = next(STEPS)
    made.write(number)
    made.wait_protected(number)
    return number


def half_of(made: Cluster, slot: int) -> int:
    """Where the last step of a slot is."""
    return 1 - made.turn[slot]


def flip(host: Host, slot: int, half: int, *places: int) -> None:
    """Change a bit at each of these bytes of the image."""
    assert host.writer is not None
    with host.writer.arena(slot, half, 1) as mapped:
        for at in places:
            mapped.half.memory[4096 + at] ^= 16


def test_a_host_that_restores_its_own_slot_takes_it_from_parity_if_a_bit_of_it_flipped(
    made: Cluster, step: int
) -> None:
    host = made.hosts[1]
    flip(host, 1, half_of(made, 1), 500_000)
    with host.client() as client:
        rebuilt = client.rebuild(1, step)
    assert rebuilt.source == "parity"
    made.check(host, 1, rebuilt.half, step)


def test_a_peer_that_asks_for_a_flipped_block_decodes_it_and_its_owner_condemns_the_half(
    made: Cluster, step: int
) -> None:
    owner, half = made.hosts[1], half_of(made, 1)
    flip(owner, 1, half, 1_200_000)
    with made.hosts[0].client() as client:
        rebuilt = client.rebuild(1, step)
    assert rebuilt.source == "parity"
    assert "host 1 slot 1" in rebuilt.shards, "its good blocks are copied"
    made.check(made.hosts[0], 1, rebuilt.half, step)
    wait_for(lambda: owner.states()[1, half] == ("CORRUPT", step), "nobody looks at the half")


def test_a_flipped_block_is_never_encoded_and_the_next_step_is(made: Cluster, step: int) -> None:
    host, bad = made.hosts[0], next(STEPS)
    made.write(bad, [0])
    half = half_of(made, 0)
    wait_for(lambda: host.states()[0, half] == ("SEALED", bad), "not sealed")
    flip(host, 0, half, *range(0, 700_000, 65536))
    made.write(bad, [1, 2, 3])
    wait_for(lambda: host.states()[0, half] == ("CORRUPT", bad), "no encoder notices")
    assert min(host.status()["protected"] for host in made.hosts) == step
    made.write(next(STEPS))
    made.wait_protected(bad + 1)


def test_parity_that_is_condemned_is_encoded_anew(made: Cluster, step: int) -> None:
    keeper, half = next(
        (host, half)
        for host in made.hosts
        for (slot, half), state in host.states().items()
        if (slot, state) == (PARITY_SLOT, ("SEALED", step))
    )
    flip(keeper, PARITY_SLOT, half, 0)
    assert keeper.writer is not None
    assert keeper.writer.corrupt(PARITY_SLOT, half, step)
    wait_for(lambda: keeper.states()[PARITY_SLOT, half] == ("SEALED", step), "not encoded again")
    made.wait_protected(step)


def test_more_bad_shards_than_parity_covers_are_never_given_out(made: Cluster, step: int) -> None:
    for slot in (0, 1):
        flip(made.hosts[slot], slot, half_of(made, slot), *range(0, image_bytes(slot, SIZES[slot]), 65536))
    assert made.hosts[0].writer is not None
    with made.hosts[0].writer.open(0, half_of(made, 0)) as mapped, pytest.raises(SnapshotCorrupt):
        mapped.half.verify()
    with made.hosts[2].client() as client, pytest.raises(SnapshotError):
        client.rebuild(0, step, deadline_s=10.0)
    assert ("SEALED", step) not in [made.hosts[2].states().get((0, half)) for half in (0, 1)]
