"""Which snapshots of replicas may become a checkpoint."""

from types import SimpleNamespace

import pytest

from holdfast.ckpt.saver.replica_gate import ReplicaGate
from holdfast.proto.errors import SnapshotError, SnapshotIncomplete


def rank(checksum=None, *, shared=True, collectives=4, must_agree=False, group="all"):
    stamp = {} if checksum is None else {"checksums": {"sums": {group: checksum}, "must_agree": must_agree}}
    return {"step": 4, "shared": shared, "collectives": {group: collectives}, **stamp}


def outcome(*ranks, copies_differ=False, last=False, gate=None):
    gate = gate or ReplicaGate()
    try:
        gate.admit(SimpleNamespace(ranks=ranks, copies_differ=copies_differ), last=last)
    except SnapshotIncomplete:
        return "later"
    except SnapshotError:
        return "refused"
    return "sampled" if gate.is_sampled else "saved"


@pytest.mark.parametrize(
    ("ranks", "copies_differ", "periodic", "last"),
    [
        ([rank(1), rank(1)], False, "saved", "saved"),
        ([rank(1), rank(2)], False, "later", "refused"),
        ([rank(1), rank(2, group="other")], False, "saved", "saved"),
        ([rank(), rank()], False, "later", "sampled"),
        ([rank(1), rank(shared=False)], True, "later", "refused"),
        ([rank(1, shared=False), rank(2, shared=False)], True, "saved", "saved"),
        ([rank(1, shared=False, must_agree=True), rank(2, shared=False)], True, "later", "refused"),
        ([rank(shared=False), rank(shared=False, collectives=3)], True, "refused", "refused"),
        ([rank(1), rank(1, collectives=3)], False, "saved", "saved"),
        ([rank(1, shared=False), rank(2, shared=False, collectives=None)], True, "saved", "saved"),
        ([{"step": 4}, {"step": 4}], True, "saved", "saved"),
    ],
)
def test_only_equal_replicas_are_combined(ranks, copies_differ, periodic, last):
    assert outcome(*ranks, copies_differ=copies_differ) == periodic
    assert outcome(*ranks, copies_differ=copies_differ, last=True) == last


def test_after_a_difference_an_earlier_step_needs_checksums_too():
    gate = ReplicaGate()
    assert outcome(rank(1), rank(2), last=True, gate=gate) == "refused"
    assert outcome(rank(), rank(), last=True, gate=gate) == "refused"
    assert outcome(rank(1), rank(1), last=True, gate=gate) == "saved"
