"""Maps what is not stored by a tensor's name onto a script's rank, if its pipeline now has other stages. No I/O.

    generators, data position               from a rank with the same role: the first, a middle or the last stage
    objects that Holdfast has found itself  likewise
    run.memory                              from all stages (stage_memory.py)
    schedulers                              with the entries of the groups that had this rank's parameters
    flags and attributes of modules         by their paths
    any other object                        only if all stages that had it had the same state

Invariant: stages of one replica that drew the same random numbers still do. The first and the last may each shuffle.
"""

import re
from collections import ChainMap
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from holdfast.ckpt.model_parts import StagePlace
from holdfast.ckpt.scheduler_state import merge_scheduler, position_of
from holdfast.ckpt.snapshot_metadata import SnapshotMetadata
from holdfast.proto.errors import ConfigError

from ..state.digest import digest
from ..state.owner import REBUILDS
from ..state.script import scheduler_part
from .roles import Role

Slots = Mapping[int, SnapshotMetadata]
_ATTRIBUTE: Final = re.compile(r"(.*) of module (\d+) \(.*\)")
_ALL: Final = "*"
MODULE_ATTRIBUTES: Final = "module attributes"
MODULE_OBJECTS: Final = "module objects"
"""The names of the states of protect/state/module_attributes.py."""


@dataclass(slots=True)
class NamedSettings:
    """The flags and attributes of protect/state/module_flags.py by name. Snapshots store them by position."""

    training: dict[str, str] = field(default_factory=dict)
    trainable: dict[str, str] = field(default_factory=dict)
    graded: dict[str, str] = field(default_factory=dict)
    attributes: dict[str, dict[str, float]] = field(default_factory=dict)
    """The numbers that earlier releases have stored."""
    found: list[Mapping[str, Any]] = field(default_factory=list)
    """The states of each rank's objects. MODULE_ATTRIBUTES and MODULE_OBJECTS have paths in their keys."""

    @staticmethod
    def of(meta: SnapshotMetadata) -> NamedSettings:
        """Those of one rank, whose metadata has "paths"."""
        settings = NamedSettings()
        settings.add(meta)
        return settings

    def add(self, meta: SnapshotMetadata) -> bool:
        """Add those of an old rank. Returns False if their names are unknown."""
        training, trainable, *_ = meta.get("flags", ("", ""))
        self.found.append(meta["user"])
        if "paths" not in meta:
            self.training[_ALL] = training[:1] or "."
            return not (trainable or meta.get("attributes") or len(set(training)) > 1)
        modules, parameters = (text.split("\n") for text in meta["paths"])
        self.training.update(zip(modules, training, strict=False))
        self.trainable.update(zip(parameters, trainable, strict=False))
        self.graded.update(zip(parameters, meta["graded"], strict=False))
        for name, value in meta.get("attributes", {}).items():
            match = _ATTRIBUTE.fullmatch(name)
            assert match is not None
            self.attributes.setdefault(modules[int(match[2])], {})[match[1]] = value
        return True

    def by_position(self, modules: Sequence[tuple[str, object]], parameters: Sequence[str]) -> dict[str, Any]:
        """The keys of the metadata for a rank with these modules, each after its path."""
        training = "".join(self.training.get(path, self.training.get(_ALL, ".")) for path, _ in modules)
        return {
            "flags": [training, "".join(self.trainable.get(name, ".") for name in parameters), ""],
            "graded": "".join(self.graded.get(name, "0") for name in parameters),
            "attributes": {
                f"{key} of module {number} ({type(module).__name__})": value
                for number, (path, module) in enumerate(modules)
                for key, value in self.attributes.get(path, {}).items()
            },
        }


@dataclass(frozen=True, slots=True)
class Restaged:
    """What the owner must still apply to the metadata."""

    settings: NamedSettings
    unmatched: list[str] = field(default_factory=list)
    """The objects of which each stage had its own state. They keep the rank's current one."""
    conflicts: list[str] = field(default_factory=list)
    """Likewise the entries of `run.memory`. They have one stage's value."""


def is_restaged(slots: Slots, own: SnapshotMetadata) -> bool:
    """Whether any rank of the job has other stages than before."""
    return StagePlace.layout_of(next(iter(slots.values()))) != StagePlace.layout_of(own)


def counterpart(slots: Slots, own: SnapshotMetadata) -> int:
    """The old rank with the same role, in the same replica and at the same place in it if those existed."""
    now = StagePlace.of(own)
    role = Role.of(own)
    places = {slot: StagePlace.of(meta) for slot, meta in slots.items()}

    def distance(slot: int) -> tuple[int, ...]:
        old = places[slot]
        other_role = (old.is_first, old.is_last) != (now.is_first, now.is_last)
        lacks_role = not old.is_first if now.is_first else now.is_last and not old.is_last
        had = Role.of(slots[slot])
        moved = (had.replica != role.replica, had.member != role.member, old.stages != now.stages)
        is_itself = slot == own["origin"]["replica"] and not any(moved)
        return lacks_role, other_role, *moved, not is_itself, had.replica, had.member, slot

    return min(slots, key=distance)


def restage(
    meta: SnapshotMetadata,
    own: SnapshotMetadata,
    slots: Slots,
    pairs: Sequence[tuple[int, int]],
    resolve: Callable[[Any], Any],
) -> None:
    """Complete `meta`, a copy of the counterpart's. `pairs` are the old places of its groups. Raises ConfigError."""
    source = StagePlace.of(meta)
    replica = [old for old in slots.values() if StagePlace.of(old).replica == source.replica]
    settings = NamedSettings()
    for old in replica:
        if old.get("grown") or old.get("gradients"):
            raise refusal("its optimizer had new groups" if old.get("grown") else "it has unapplied gradients")
        if not settings.add(old):
            raise refusal("a script without stages had changed flags or attributes of its modules")
    meta["restaged"] = Restaged(settings)
    meta["early"] = sorted({name for old in slots.values() for name in old.get("early", ())})
    elsewhere = {name: state for old in replica for name, state in old["user"].items() if name not in meta["user"]}
    meta["user"] = user = meta["user"] | elsewhere
    if "run" in user:
        from .stage_memory import merged_memory

        user["run"], conflicts = merged_memory(meta, replica, StagePlace.of(own), resolve)
        meta["restaged"].conflicts.extend(conflicts)
    if REBUILDS in user:
        records = [old["user"][REBUILDS]["rebuilt"] for old in slots.values()]
        user[REBUILDS] = {**user[REBUILDS], "rebuilt": dict(ChainMap(*records))}
    by_role = {*meta.get("by_role", ()), *own.get("by_role", ())}
    for name in sorted((user.keys() & own["user"].keys()) - {"run"}):
        states = [old["user"][name] for old in replica if name in old["user"]]
        if pairs and _is_only_scheduler(name, [own, *(slots[slot] for slot, _ in pairs)]):
            user[name] = merge_scheduler({slot: slots[slot]["user"][name] for slot, _ in pairs}, pairs)
        elif name not in by_role and len({digest(resolve(state)) for state in states}) > 1:
            meta["restaged"].unmatched.append(name)
            user[name] = own["user"][name]


def _is_only_scheduler(name: str, ranks: Sequence[SnapshotMetadata]) -> bool:
    """Whether it schedules all groups of each of these ranks."""
    return all(
        " and " not in meta["origin"]["optimizer"] and position_of(scheduler_part(meta["user"].get(name))) is not None
        for meta in ranks
    )


def refusal(reason: str, other_remedy: str = "") -> ConfigError:
    """The error for a state that fits only its own stages."""
    return ConfigError(f"cannot resume this state with other stages, because {reason}: keep the stages{other_remedy}")
