"""Decides whether the replicas in a script's snapshots may become a checkpoint. No I/O.

The ranks compute the checksums (runtime/protect/snapshot/replicas.py). Invariants:

* Shares of replicas are never combined if their checksums differ.
* Shares without checksums are combined only in a job's last checkpoint, which no later step could replace.
"""

from __future__ import annotations

from holdfast.proto.errors import SnapshotError, SnapshotIncomplete
from holdfast.proto.messages.replicas import OUT_OF_STEP, disagree

from .compose import Composed


class ReplicaGate:
    """The decisions of one saver."""

    def __init__(self) -> None:
        self.has_refused = False
        """Whether the newest snapshots with checksums had replicas that differ."""
        self.is_sampled = False
        """Whether the admitted snapshots are shares of replicas that have no checksums."""

    def admit(self, composed: Composed, *, last: bool) -> None:
        """Raise SnapshotIncomplete if a later step is to be saved instead, and SnapshotError if the user must know."""
        ranks = composed.ranks
        stamps = [rank["checksums"] for rank in ranks if "checksums" in rank]
        sums_differ = disagree(stamp["sums"] for stamp in stamps)
        if (sums_differ or composed.copies_differ) and disagree(rank.get("collectives", {}) for rank in ranks):
            self.has_refused = True
            raise SnapshotError(OUT_OF_STEP.format(step=ranks[0]["step"]))
        sharing = [rank for rank in ranks if rank.get("shared")]
        is_partly_shared = disagree(dict.fromkeys(rank.get("collectives", ()), rank.get("shared")) for rank in ranks)
        unchecked = [rank for rank in sharing if "checksums" not in rank]
        must_agree = bool(sharing) or any(stamp["must_agree"] for stamp in stamps)
        error = SnapshotError if last else SnapshotIncomplete
        if (sums_differ and must_agree) or (is_partly_shared and composed.copies_differ):
            self.has_refused = True
            raise error("its replicas differ")
        if unchecked and (self.has_refused or not last):
            raise error("its replicas may differ, and have not been compared")
        self.has_refused = False
        self.is_sampled = bool(sharing) and len(unchecked) == len(sharing)
