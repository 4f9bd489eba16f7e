"""Separates the state of a training from a job's record of how it has run, so that `diff` can compare two trainings.

The record has times, ids, paths, recoveries and whatever the heuristics have found, such as a script's timers.
"""

from dataclasses import replace
from typing import Any, Final

from holdfast.proto.errors import SnapshotCorrupt

from ..memory import metadata as blob
from ..universal.accounting import is_of_job
from ..universal.model import Checkpoint
from ..universal.read import Reader

NOTE: Final = "the jobs' records are not compared: times, ids, inferred variables and generators that were never used"
MALFORMED: Final = (SnapshotCorrupt, KeyError, TypeError, AttributeError)
_OF_LAUNCH: Final = ("job", "time", "generation")
_STATE: Final = ("step", "rng", "groups", "scalars", "scaler", "scheduler", "data", "loop")
_UNUSED: Final = 624
"""The position of a Mersenne Twister that has just been seeded."""


def are_separate_saves(a: Checkpoint, b: Checkpoint) -> bool:
    """Whether jobs have written both, and neither is a copy of the other."""
    return (
        is_of_job(a)
        and is_of_job(b)
        and any(a.topic("trainer").get(key) != b.topic("trainer").get(key) for key in _OF_LAUNCH)
    )


def without_record(checkpoint: Checkpoint) -> Checkpoint:
    """The checkpoint with only the metadata of its training. Raises one of MALFORMED."""
    trainer = {key: value for key, value in checkpoint.topic("trainer").items() if key not in _OF_LAUNCH}
    slots = {rank: blob.as_json(_state_in(slot), repr) for rank, slot in checkpoint.topic("slots").items()}
    return replace(checkpoint, metadata={**checkpoint.metadata, "trainer": trainer, "slots": slots})


def _state_in(slot: dict[str, Any]) -> dict[str, Any]:
    stored = blob.decode(slot["blob"], slot["extras"], expand=False)
    # A keyword of protect() has no space, unlike the objects that Holdfast adds.
    objects = {name: value for name, value in stored.get("user", {}).items() if " " not in name}
    if isinstance(loop := objects.get("run"), dict):
        position = loop["data"] if isinstance(loop.get("data"), dict) else {}
        objects["run"] = {"memory": loop.get("memory"), **{key: position.get(key) for key in ("epoch", "taken")}}
    return {**{key: stored[key] for key in _STATE if key in stored}, "user": objects}


def is_unused_generator(reader: Reader, name: str, state: str) -> bool:
    """Whether the tensor is a global generator of Python or NumPy that has drawn nothing. Scripts rarely seed those."""
    slot, _, generator = name.partition(".rng.")
    stored = reader.checkpoint.topic("slots").get(slot.removeprefix("slot"))
    if stored is None or (name, state) not in reader.checkpoint.states:
        return False
    if generator == "numpy.keys":
        return bool(_state_in(stored)["rng"]["numpy"]["position"] == _UNUSED)
    if generator != "python.internal":
        return False
    data = bytes(reader.read(name, state))
    return int.from_bytes(data[-len(data) // (_UNUSED + 1) :], "little") == _UNUSED
