"""Where a job has put its model and optimizers in its state dict. read.py records it, and write.py follows it. No I/O.

dcp.load() looks up the keys of the job's own state dict, so a reshard must have exactly the keys of its source. The
record is part of the topic `source`, which Holdfast's format retains.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Final

from ...universal.errors import CorruptError
from ...universal.model import Checkpoint
from ..torch_files.optimizer import unwrapped
from .keys import WRAPPERS, Path
from .metadata import FSDP_SUBFOLDERS

KEY_LAYOUT: Final = "key_layout"
"""The record's key in the topic `source`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OptimizerKeys:
    """How one optimizer's state dict is spelled."""

    path: Sequence[Any] = ("optim",)
    flat: bool = False
    groups: Sequence[int] = ()
    """Indices into Checkpoint.groups."""
    members: Sequence[Sequence[int | str]] = ()
    """Each group's "params", if they are not the model's names: numbers, or names with other wrappers."""
    param_names: Sequence[Sequence[str]] = ()
    """Each group's "param_names", if its parameters are numbered."""

    def members_of(self, position: int, names: Sequence[str]) -> list[int | str]:
        """Return the optimizer's keys for the parameters of one of its groups. A mapping may have renamed them."""
        saved = self.members[position] if position < len(self.members) else ()
        if len(saved) != len(names):
            return list(names)
        return [key if _stands_for(key, name) else name for key, name in zip(saved, names, strict=True)]

    def state_path(self, member: int | str, state: str) -> Path:
        if self.flat:
            return (*self.path, f"state.{member}.{state}")
        return (*self.path, "state", str(member), state)


def _stands_for(key: int | str, name: str) -> bool:
    return isinstance(key, int) or unwrapped(key, WRAPPERS) == unwrapped(name, WRAPPERS)


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyLayout:
    """The keys of a distributed checkpoint. The defaults are for a source in another format."""

    model: Sequence[Any] = ("model",)
    optimizers: Sequence[OptimizerKeys] = (OptimizerKeys(),)
    elsewhere: Mapping[str, Mapping[str, Sequence[Any]]] = field(default_factory=dict)
    """State -> parameter -> path, for the keys that do not follow from the above. The model's state is "weight"."""
    step_dtype: str = "F32"
    """Empty if the steps are numbers instead of tensors."""
    unsplit: Sequence[str] = ()
    """The keys of containers that are stored as one value."""
    sets: Sequence[str] = ()
    """The keys of sets that the metadata has as lists without a mark of their type."""
    streams: Sequence[str] = ()
    """The keys of BytesIO objects, which the metadata has as bytes."""
    folders: Mapping[str, str] = field(default_factory=dict)
    """Top-level key -> the subfolder that has it as a checkpoint of its own."""
    ranks: int = 1
    has_topics: bool = True
    """Whether Holdfast's metadata is among the keys."""

    @staticmethod
    def of(checkpoint: Checkpoint) -> KeyLayout | None:
        """Return the recorded layout, if there is one. Raises CorruptError."""
        if (record := checkpoint.topic("source").get(KEY_LAYOUT)) is None:
            return None
        try:
            layout = KeyLayout(**{**record, "optimizers": [OptimizerKeys(**entry) for entry in record["optimizers"]]})
            if layout.optimizers and set(layout.folders.values()) <= set(FSDP_SUBFOLDERS):
                return layout
        except TypeError, LookupError, AttributeError:
            pass
        raise CorruptError("the record of the source's keys cannot be read", topic="source")

    def as_json(self) -> dict[str, Any]:
        return asdict(self)

    def overridden(self, *, model: str | None, optim: str | None, flat: bool | None) -> KeyLayout:
        """Return the layout with the options of the target. A key of the user's gives one checkpoint in one folder."""
        layout = self
        if model is not None:
            others = {state: paths for state, paths in layout.elsewhere.items() if state != "weight"}
            layout = replace(layout, model=[model] if model else [], elsewhere=others, folders={})
        if optim is not None:
            layout = replace(layout, optimizers=[OptimizerKeys(path=[optim] if optim else [])], folders={})
        if flat is not None:
            layout = replace(layout, optimizers=[replace(keys, flat=flat) for keys in layout.optimizers])
        if optim is not None or flat is not None:
            layout = replace(layout, elsewhere={"weight": layout.elsewhere.get("weight", {})})
        return layout

    def groups_of(self, groups: Sequence[Sequence[str]]) -> list[tuple[OptimizerKeys, list[int]]]:
        """Return each optimizer with the indices of its groups. The first gets those that the record lacks."""
        found = [(keys, [index for index in keys.groups if index < len(groups)]) for keys in self.optimizers]
        recorded = {index for _, indices in found for index in indices}
        found[0][1].extend(index for index in range(len(groups)) if index not in recorded)
        return found


class Paths:
    """Looks up the path of each tensor and step. `groups` are the names in each parameter group."""

    def __init__(self, layout: KeyLayout, groups: Sequence[Sequence[str]]) -> None:
        self._layout = layout
        self._members: dict[str, tuple[OptimizerKeys, int | str]] = {}
        for keys, indices in layout.groups_of(groups):
            for position, index in enumerate(indices):
                members = zip(groups[index], keys.members_of(position, groups[index]), strict=True)
                self._members |= {name: (keys, member) for name, member in members}

    def of(self, name: str, state: str = "weight") -> Path:
        if path := self._layout.elsewhere.get(state, {}).get(name):
            return tuple(path)
        if state == "weight":
            return (*self._layout.model, name)
        keys, member = self._members.get(name, (self._layout.optimizers[0], name))
        return keys.state_path(member, state)
