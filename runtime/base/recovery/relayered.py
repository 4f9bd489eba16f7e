"""Presents a Trainer's checkpoint to a script that divides the same `model` into other layers. No I/O.

A saved name is "LAYER.PATH". The layers follow `split_at` and the traced microbatch, but a path is the model's own.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import Any

from holdfast.ckpt.snapshot_metadata import BY_PATH, SnapshotMetadata
from holdfast.ckpt.universal.model import Checkpoint
from holdfast.ckpt.universal.model_names import MODEL_NAMES, unwrapped

from ..state.owner import MODEL_STATES
from .remap import Old

_Places = Callable[[str], list[str]]


def relayer(
    checkpoint: Checkpoint, old: Old, tensors: Collection[str], modules: Collection[str], layers: int
) -> tuple[Checkpoint, Old]:
    """Move the saved state into the script's layers. The checkpoint of another model is returned unchanged.

    Args:
        tensors: The names of the weights and buffers in all of the script's layers.
        modules: The names of its modules that have extra state.
        layers: The number of its layers.
    """
    saved = {*(name for name, state in checkpoint.states if state in MODEL_STATES), *checkpoint.aliases}
    is_same = {*map(unwrapped, saved)} == {*map(unwrapped, tensors)} and old.layers == layers
    if is_same or MODEL_NAMES not in checkpoint.metadata or {*map(_path, saved)} != {*map(_path, tensors)}:
        return checkpoint, old
    by_path: defaultdict[str, list[str]] = defaultdict(list)
    for name in (*tensors, *modules):
        by_path[_path(name)].append(name)

    def places(name: str) -> list[str]:
        return by_path.get(_path(name), [name]) if name.partition(".")[0].isdecimal() else [name]

    def every_place(names: Collection[str]) -> list[str]:
        return [*dict.fromkeys(place for name in names for place in places(name))]

    copies = [replace(tensor, name=place) for tensor in checkpoint.states.values() for place in places(tensor.name)]
    moved = replace(
        checkpoint,
        states={tensor.key: tensor for tensor in copies},
        aliases={},
        groups=tuple(replace(group, params=tuple(every_place(group.params))) for group in checkpoint.groups),
        steps=_moved(checkpoint.steps, places),
    )
    slots = {}
    for slot, meta in old.slots.items():
        groups = [{**group, "names": every_place(group["names"])} for group in meta.get("groups", ())]
        slots[slot] = _moved_metadata(meta, places, layers) | ({"groups": groups} if groups else {})
    return moved, replace(old, slots=slots, aliases={}, states_by_name=_moved(old.states_by_name, places))


def _path(name: str) -> str:
    return unwrapped(name).partition(".")[2].rstrip(".")


def _moved[Value](values: Mapping[str, Value], places: _Places) -> dict[str, Value]:
    return {place: value for name, value in values.items() for place in places(name)}


def _moved_metadata(meta: SnapshotMetadata, places: _Places, layers: int) -> Any:
    found: dict[str, Any] = {**meta, "origin": {**meta["origin"], "units": layers}}
    for topic in found.keys() & {"scalars", "extra", "nonfinite"}:
        found[topic] = _moved(found[topic], places)
    for topic in found.keys() & BY_PATH:
        listed = found[topic].items()
        found[topic] = {"'".join(places(part)[0] for part in path.split("'")): value for path, value in listed}
    return found
