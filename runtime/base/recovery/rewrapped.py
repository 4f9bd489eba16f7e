"""Presents a Trainer's checkpoint to a script that has added or removed wrappers such as checkpoint_wrapper. No I/O."""

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from holdfast.ckpt.snapshot_metadata import BY_PATH, SnapshotMetadata
from holdfast.ckpt.universal.model import Checkpoint
from holdfast.ckpt.universal.model_names import unwrapped

from .remap import Old


def rewrap(checkpoint: Checkpoint, old: Old, names: Iterable[str]) -> tuple[Checkpoint, Old]:
    """Give the script's `names` to the saved tensors and modules whose names differ only by wrappers."""
    ours = {unwrapped(name).rstrip("."): name for name in names}

    def own(name: str) -> str:
        return ours.get(unwrapped(name).rstrip("."), name)

    aliases = {own(alias): own(owner) for alias, owner in checkpoint.aliases.items()}
    tensors = [replace(tensor, name=own(tensor.name)) for tensor in checkpoint.states.values()]
    renamed = replace(
        checkpoint,
        states={tensor.key: tensor for tensor in tensors},
        aliases=aliases,
        groups=tuple(replace(group, params=tuple(map(own, group.params))) for group in checkpoint.groups),
        steps={own(name): step for name, step in checkpoint.steps.items()},
    )
    return renamed, replace(
        old,
        slots={slot: _renamed(meta, own) for slot, meta in old.slots.items()},
        aliases=aliases,
        states_by_name={own(name): states for name, states in old.states_by_name.items()},
    )


def _renamed(meta: SnapshotMetadata, own: Callable[[str], str]) -> Any:
    found: dict[str, Any] = dict(meta)
    for topic in found.keys() & {"scalars", "extra", "nonfinite"}:
        found[topic] = {own(name): value for name, value in found[topic].items()}
    if "groups" in found:
        found["groups"] = [{**group, "names": [*map(own, group["names"])]} for group in found["groups"]]
    for topic in found.keys() & BY_PATH:
        found[topic] = {"'".join(map(own, path.split("'"))): value for path, value in found[topic].items()}
    return found
