"""The private state of each rank in a job's checkpoint, and the additions that a target format needs from it."""

import json
from dataclasses import dataclass, field
from typing import Any

from holdfast.proto.errors import SnapshotCorrupt

from ...memory import metadata as blob
from ...universal.accounting import SLOTS
from ...universal.errors import CorruptError
from ...universal.read import Reader


@dataclass(frozen=True, slots=True)
class TensorName:
    """A tensor inside a rank's state, by its key in the checkpoint."""

    name: str
    state: str


@dataclass(slots=True)
class Additions:
    """What is added to a job's checkpoint so that it looks as if the target's framework had saved it."""

    topics: dict[str, Any] = field(default_factory=dict)
    files: dict[str, bytes] = field(default_factory=dict)
    tensors: dict[str, TensorName] = field(default_factory=dict)
    """The tensors that `topics` refer to, by their new names."""
    covers: set[str] = field(default_factory=set)
    """The kinds of state, "rng" or "data", that the framework restores from these additions."""
    notes: list[str] = field(default_factory=list)
    losses: list[str] = field(default_factory=list)

    def spelled(self, value: Any) -> Any:
        """Return a part of a rank's state as JSON for a topic, and add its tensors."""

        def refer(tensor: TensorName) -> dict[str, str]:
            self.tensors[name := f"{tensor.name}.value"] = tensor
            return {"$tensor": name}

        return blob.as_json(value, refer)


def ranks_of(reader: Reader) -> list[Any]:
    """Return each rank's snapshot metadata. Empty unless a job wrote the checkpoint. Raises CorruptError."""
    slots = reader.checkpoint.metadata.get(SLOTS) or {}
    try:
        ranks = [slots[number] for number in sorted(slots, key=int)]
        return [blob.decode(blob.unmarked(one["blob"]), [TensorName(*key) for key in one["extras"]]) for one in ranks]
    except (SnapshotCorrupt, LookupError, TypeError, ValueError) as error:
        raise CorruptError("the state of the ranks cannot be read", topic=SLOTS, reason=str(error)) from None


def facts_of(meta: Any) -> dict[str, Any]:
    """Return what a framework integration has recorded. Empty for a job of an earlier release."""
    facts: dict[str, Any] = json.loads(meta.get("framework", {}).get("facts", "{}"))
    return facts


def is_scheduler(state: Any) -> bool:
    """Whether it is the state dict of one of torch's learning rate schedulers."""
    return isinstance(state, dict) and "_last_lr" in state and bool({"last_epoch", "_schedulers"} & state.keys())
