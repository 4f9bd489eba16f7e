"""The reader of a snapshot detects a flipped bit, treats the data as missing, and recovers it from elsewhere.

The tests flip bits through a mapping of the memory, as a hardware fault would, without notifying the snapshot
manager or the protector. The other readers, ranks and the checkpoint saver, are tested in test_survival.py and in
the saver's unit tests.
"""

import itertools
from collections.abc import Iterator

import pytest

from holdfast.ckpt.memory.budget import PARITY_SLOT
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
    """A new protected step for each test."""
    number = next(STEPS)
    made.write(number)
    made.wait_protected(number)
    return number


def buffer_of(made: Cluster, slot: int) -> int:
    """Find the buffer that holds a slot's last step."""
    return 1 - made.turn[slot]


def flip(host: Host, slot: int, buffer: int, *places: int) -> None:
    """Flip one bit at each of these byte offsets in the image."""
    assert host.writer is not None
    with host.writer.arena(slot, buffer, 1) as mapped:
        for at in places:
            mapped.buffer.memory[4096 + at] ^= 16


def test_a_host_that_restores_its_own_slot_takes_it_from_parity_if_a_bit_of_it_flipped(
    made: Cluster, step: int
) -> None:
    host = made.hosts[1]
    flip(host, 1, buffer_of(made, 1), 500_000)
    with host.client() as client:
        rebuilt = client.rebuild(1, step)
    assert rebuilt.source == "parity"
    made.check(host, 1, rebuilt.index, step)


def test_a_peer_decodes_a_flipped_block_from_parity_and_its_owner_marks_the_buffer_corrupt(
    made: Cluster, step: int
) -> None:
    owner, buffer = made.hosts[1], buffer_of(made, 1)
    flip(owner, 1, buffer, 1_200_000)
    with made.hosts[0].client() as client:
        rebuilt = client.rebuild(1, step)
    assert rebuilt.source == "parity"
    assert "host 1 slot 1" in rebuilt.shards, "its good blocks are copied"
    made.check(made.hosts[0], 1, rebuilt.index, step)
    wait_for(lambda: owner.states()[1, buffer] == ("CORRUPT", step), "nobody looks at the half")


def test_a_flipped_block_is_never_encoded_and_the_next_step_is(made: Cluster, step: int) -> None:
    host, bad = made.hosts[0], next(STEPS)
    made.write(bad, [0])
    buffer = buffer_of(made, 0)
    wait_for(lambda: host.states()[0, buffer] == ("SEALED", bad), "not sealed")
    flip(host, 0, buffer, *range(0, 700_000, 65536))
    made.write(bad, [1, 2, 3])
    wait_for(lambda: host.states()[0, buffer] == ("CORRUPT", bad), "no encoder notices")
    assert min(host.status()["protected"] for host in made.hosts) == step
    made.write(next(STEPS))
    made.wait_protected(bad + 1)


def test_parity_that_is_marked_corrupt_is_encoded_again(made: Cluster, step: int) -> None:
    keeper, buffer = next(
        (host, buffer)
        for host in made.hosts
        for (slot, buffer), state in host.states().items()
        if (slot, state) == (PARITY_SLOT, ("SEALED", step))
    )
    flip(keeper, PARITY_SLOT, buffer, 0)
    assert keeper.writer is not None
    assert keeper.writer.corrupt(PARITY_SLOT, buffer, step)
    wait_for(lambda: keeper.states()[PARITY_SLOT, buffer] == ("SEALED", step), "not encoded again")
    made.wait_protected(step)


def test_no_data_is_returned_when_more_shards_are_corrupt_than_parity_covers(made: Cluster, step: int) -> None:
    for slot in (0, 1):
        flip(made.hosts[slot], slot, buffer_of(made, slot), *range(0, image_bytes(slot, SIZES[slot]), 65536))
    assert made.hosts[0].writer is not None
    with made.hosts[0].writer.open(0, buffer_of(made, 0)) as mapped, pytest.raises(SnapshotCorrupt):
        mapped.buffer.verify()
    with made.hosts[2].client() as client, pytest.raises(SnapshotError):
        client.rebuild(0, step, deadline_s=10.0)
    assert ("SEALED", step) not in [made.hosts[2].states().get((0, buffer)) for buffer in (0, 1)]
