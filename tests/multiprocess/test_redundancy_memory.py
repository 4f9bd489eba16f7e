"""Snapshots and parity stay within their memory bound, and too little memory is refused before training."""

import pytest

from holdfast.proto.errors import SnapshotError

from support.protected import cluster

MIB = 1 << 20


@pytest.mark.parametrize(("k", "m"), [(2, 1), pytest.param(4, 2, marks=pytest.mark.long)])
def test_snapshots_and_parity_take_at_most_the_promised_memory(k: int, m: int) -> None:
    nbytes, hosts = 24 * MIB, k + m  # tables and tails take about 0.3 MB per host at any size
    with cluster({slot: nbytes for slot in range(hosts)}, hosts) as made:
        made.tell(made.place((k, m)))
        for step in range(1, 4):
            made.write(step)
            made.wait_protected(step)
        taken = 0
        for host in made.hosts:
            assert host.writer is not None
            taken += int(host.writer.stats()["nbytes"])
    unique = nbytes * hosts
    assert taken <= 2.05 * (1 + m / k) * unique, f"{taken / unique:.3f} of the unique bytes"
    assert taken >= 2 * (1 + m / k) * unique, "both halves and both parities were written"


def test_parity_for_which_there_is_no_room_is_refused_with_the_numbers() -> None:
    with cluster({slot: MIB for slot in range(3)}, 3) as made:
        huge = made.place((2, 1))
        slots = tuple(type(slot)(slot.slot, slot.host, 1 << 46, -1) for slot in huge.slots)
        from holdfast.ckpt.parity.placement.place import place
        from holdfast.ckpt.parity.placement.redundancy import Redundancy

        placement = place(slots, huge.hosts, Redundancy(2, 1), 7)
        with made.hosts[0].client("agent") as client, pytest.raises(SnapshotError, match="memory") as refused:
            client.reserve(placement, me=0)
        assert int(refused.value.fields["needed_bytes"]) > 1 << 44
        assert int(refused.value.fields["available_bytes"]) > 0
