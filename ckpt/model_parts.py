"""Decides whether the ranks of a protected script hold one model, or parts that Holdfast cannot assemble. No I/O.

Each tensor has an *owner*: the lowest rank of its device mesh or DDP group, or else the rank that has it. Tensors with
different owners are replicas only if the ranks have the same parameters with the same values. Otherwise a checkpoint
stores every tensor as "rank{owner}.{name}", and only the same layout can load the state.
If the script has declared the stages of a pipeline, only the ranks of one stage must have the same parameters.
"""

import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from holdfast.proto.errors import ConfigError

from .memory.table import ArenaEntry
from .snapshot_metadata import SnapshotMetadata
from .universal.model import Checkpoint

BY_RANK: Final = "by_rank"
"""The key of the topic "trainer" that marks a checkpoint of such parts."""
REPLICA: Final = ".replica"
"""Stands between the name of a state and the number of the replica whose own copy it is."""


@dataclass(frozen=True, slots=True)
class ModelPart:
    """What one rank holds."""

    layout: str
    """A digest of the world size, and of the names, shapes, dtypes, placements and group sizes of the parameters."""
    owner: int
    other_owners: dict[str, int]
    """The tensors whose owner is not `owner`."""
    opaque: bool
    """Whether some tensors are a framework's own form of the weights, such as FSDP1's flat shards."""
    is_complete: bool
    """Whether all ranks share a device mesh or all trained parameters. Untrained tensors then count as replicas."""

    @staticmethod
    def of(metadata: SnapshotMetadata) -> ModelPart | None:
        """Return None for the state of a Trainer, a DeepSpeed engine or an earlier release."""
        return ModelPart(**json.loads(metadata["part"])) if "part" in metadata else None

    def stored(self, name: str) -> str:
        """Return a tensor's name in a checkpoint of parts."""
        return f"rank{self.other_owners.get(name, self.owner)}.{name}"

    def view_of(self, checkpoint: Checkpoint) -> Checkpoint:
        """Return this rank's part of such a checkpoint under the script's names, with the tensors of the metadata."""
        listed = {*(name for name, _ in checkpoint.states), *checkpoint.aliases}
        own = {name: rest for name in listed if self.stored(rest := name.partition(".")[2]) == name}
        own |= {name: name for name in listed if name.startswith("slot")}
        states = [replace(one, name=own[one.name]) for one in checkpoint.states.values() if one.name in own]
        return replace(
            checkpoint,
            states={one.key: one for one in states},
            groups=(),
            steps={own[name]: step for name, step in checkpoint.steps.items() if name in own},
            aliases={
                own[alias]: own[name] for alias, name in checkpoint.aliases.items() if {alias, name} <= own.keys()
            },
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class StagePlace:
    """Where one rank is in the pipeline that its script has declared."""

    stages: list[int]
    count: int
    replica: int
    replicas: int
    """Its data-parallel replica and their number. Unless declared, each rank with its first stage counts as one."""
    layout: str = ""
    """A digest of the stages and names of every rank."""
    model: str = ""
    """A digest of the names in the complete model."""
    copies: list[str] = field(default_factory=list)
    """The rank's parameters that an earlier stage has too. Their framework keeps the copies equal."""

    @staticmethod
    def of(metadata: SnapshotMetadata) -> StagePlace:
        """Without a declaration, each rank is a replica of the only stage."""
        if "pipeline" in metadata:
            return StagePlace(**json.loads(metadata["pipeline"]))
        origin = metadata["origin"]
        return StagePlace(stages=[0], count=1, replica=origin["replica"], replicas=origin["replicas"])

    @staticmethod
    def layout_of(metadata: SnapshotMetadata) -> str:
        """Empty without a declaration, as for the state of a Trainer."""
        return StagePlace.of(metadata).layout if "pipeline" in metadata else ""

    @staticmethod
    def copies_of(metadata: SnapshotMetadata) -> frozenset[str]:
        """Likewise for `copies`."""
        return frozenset(StagePlace.of(metadata).copies if "pipeline" in metadata else ())

    @property
    def is_first(self) -> bool:
        return 0 in self.stages

    @property
    def is_last(self) -> bool:
        return self.count - 1 in self.stages


def different_parts(
    slots: Mapping[int, SnapshotMetadata],
    entries: Mapping[int, Iterable[ArenaEntry]],
    digest: Callable[[int, ArenaEntry], bytes],
) -> dict[int, ModelPart]:
    """Return each slot's part, or nothing if the slots hold one model. `digest` hashes an entry of a slot."""
    parts = {slot: part for slot, metadata in slots.items() if (part := ModelPart.of(metadata))}
    common = {slot: slots[slot].get("uneven", {}).get("layout", part.layout) for slot, part in parts.items()}
    layouts = {(stage, common[slot]) for slot in parts for stage in StagePlace.of(slots[slot]).stages}
    if len(layouts) > len(dict(layouts)) or any(part.opaque for part in parts.values()):
        return parts
    shapes = {(one.name, one.shape) for slot in parts for one in entries[slot] if one.state == "weight"}
    if len(shapes) > len(dict(shapes)):  # Each stage has another module under one name.
        return parts
    compared = {}
    for slot, part in parts.items():
        # A mesh over all ranks says nothing about the experts beside it.
        trained = {name for group in slots[slot].get("groups", ()) for name in group["names"]}
        compared[slot] = [one for one in entries[slot] if one.name in trained or not part.is_complete]
    return parts if differing_weight(slots, compared, digest) else {}


def differing_weight(
    slots: Mapping[int, SnapshotMetadata],
    entries: Mapping[int, Iterable[ArenaEntry]],
    digest: Callable[[int, ArenaEntry], bytes],
) -> str | None:
    """Return the name of a weight whose owners have different values for the same elements."""
    copies: dict[tuple[str, int, int, object], dict[str, tuple[int, ArenaEntry]]] = {}
    for slot, metadata in slots.items():
        if (part := ModelPart.of(metadata)) is None:
            continue
        for one in (one for one in entries[slot] if one.state == "weight"):
            by_owner = copies.setdefault((one.name, one.start, one.stop, one.selection), {})
            by_owner.setdefault(part.stored(one.name), (slot, one))
    for (name, *_), by_owner in copies.items():
        if len(by_owner) > 1 and len({digest(*one) for one in by_owner.values()}) > 1:
            return name
    return None


def weights_by_replica(checkpoint: Checkpoint) -> list[str]:
    """Return the weights of which some replica has stored a copy that differs from the model's."""
    return sorted({name for name, state in checkpoint.states if state.startswith(f"weight{REPLICA}")})


def same_part(slots: Mapping[int, SnapshotMetadata], own: SnapshotMetadata) -> list[int]:
    """Return the slots that held the part of the rank with metadata `own`; none unless that rank was among them."""
    found = [slot for slot, metadata in slots.items() if "part" in own and metadata.get("part") == own["part"]]
    return found if own["origin"]["replica"] in found else []


def other_layout(where: str, ranks: object) -> ConfigError:
    """The error for a job that cannot load the parts of this many ranks."""
    return ConfigError(
        f"cannot resume from {where} in another layout: its {ranks} ranks held different parts of a model, which "
        f"Holdfast cannot redistribute. Run the same model with the same parallelism on {ranks} ranks"
    )
