"""Decides whether the replicas in a script's snapshots may become a checkpoint. No I/O.

The ranks compute the checksums (runtime/base/snapshot/replica_check.py). Invariant: shares of replicas are combined
only if all of them have checksums, and those are equal.
"""

from holdfast.proto.errors import SnapshotError, SnapshotIncomplete
from holdfast.proto.messages.replicas import disagree

from .compose import Composed


class ReplicaGate:
    """The decisions of one saver."""

    def __init__(self) -> None:
        self.has_refused = False
        """Whether the newest snapshots have not been admitted."""

    def admit(self, composed: Composed, *, last: bool) -> None:
        """Raise SnapshotIncomplete if a later step is to be saved instead, and SnapshotError if the user must know."""
        reason = _objection(composed)
        self.has_refused = bool(reason)
        if reason:
            raise SnapshotError(reason) if last else SnapshotIncomplete(reason)


def _objection(composed: Composed) -> str:
    ranks = composed.ranks
    stamps = [rank["checksums"] for rank in ranks if "checksums" in rank]
    sharing = [rank for rank in ranks if rank.get("shared")]
    if any("checksums" not in rank for rank in sharing):
        return "its replicas may differ, and have not been compared"
    must_agree = bool(sharing) or any(stamp["must_agree"] for stamp in stamps)
    sums_differ = must_agree and disagree(stamp["sums"] for stamp in stamps)
    shared = [dict.fromkeys(rank.get("replica_groups", ()), rank.get("shared")) for rank in ranks]
    is_partly_shared = disagree(shared)
    return "its replicas differ" if sums_differ or (is_partly_shared and composed.copies_differ) else ""
