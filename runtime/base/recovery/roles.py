"""The role of a script's rank, by which it gets an old rank's generators and data (reseeding.py). No I/O."""

import json
from dataclasses import dataclass, field

from holdfast.ckpt.model_parts import StagePlace
from holdfast.ckpt.snapshot_metadata import SnapshotMetadata


@dataclass(frozen=True, slots=True)
class Role:
    """A rank's place among those that have its stage."""

    replica: int
    member: int = 0
    """Its position among the ranks that compute one replica together."""
    members: int = 1
    is_declared: bool = False
    seeds: dict[str, int] = field(default_factory=dict)
    """Identifies how the script has seeded each generator. Those of protect()'s arguments have their names."""

    @staticmethod
    def of(meta: SnapshotMetadata) -> Role:
        """Earlier releases have counted every holder of a stage as a replica."""
        stored = meta["origin"].get("role")
        return Role(**json.loads(stored)) if stored else Role(StagePlace.of(meta).replica)


def replicas_of(meta: SnapshotMetadata) -> int:
    """The number of data-parallel replicas in the job of a rank with this metadata."""
    replicas = StagePlace.of(meta).replicas
    return replicas if "pipeline" in meta else replicas // Role.of(meta).members
