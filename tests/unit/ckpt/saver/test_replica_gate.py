"""Which snapshots of replicas may become a checkpoint."""

from types import SimpleNamespace

import pytest

from holdfast.ckpt.saver.replica_gate import ReplicaGate
from holdfast.proto.errors import SnapshotError, SnapshotIncomplete


def rank(checksum=None, *, shared=True, must_agree=False, group="all"):
    stamp = {} if checksum is None else {"checksums": {"sums": {group: checksum}, "must_agree": must_agree}}
    return {"step": 4, "shared": shared, "replica_groups": [group], **stamp}


def outcome(*ranks, copies_differ=False, last=False):
    try:
        ReplicaGate().admit(SimpleNamespace(ranks=ranks, copies_differ=copies_differ), last=last)
    except SnapshotIncomplete:
        return "later"
    except SnapshotError:
        return "refused"
    return "saved"


@pytest.mark.parametrize(
    ("ranks", "copies_differ", "periodic", "last"),
    [
        ([rank(1), rank(1)], False, "saved", "saved"),
        ([rank(1), rank(2)], False, "later", "refused"),
        ([rank(1), rank(2, group="other")], False, "saved", "saved"),
        ([rank(), rank()], False, "later", "refused"),
        ([rank(1), rank()], False, "later", "refused"),
        ([rank(1), rank(shared=False)], True, "later", "refused"),
        ([rank(1, shared=False), rank(2, shared=False)], True, "saved", "saved"),
        ([rank(1, shared=False, must_agree=True), rank(2, shared=False)], True, "later", "refused"),
        ([rank(shared=False), rank(shared=False)], True, "saved", "saved"),
        ([{"step": 4}, {"step": 4}], True, "saved", "saved"),
    ],
)
def test_only_equal_replicas_are_combined(ranks, copies_differ, periodic, last):
    assert outcome(*ranks, copies_differ=copies_differ) == periodic
    assert outcome(*ranks, copies_differ=copies_differ, last=True) == last
