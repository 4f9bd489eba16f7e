"""Map the state of previous ranks, on disk or in memory, onto a rank under a possibly different plan. No I/O.

    parameters, optimizer state     by name and range, the same under every plan (disk.py and memory.py read them)
    groups, scheduler               from the groups that contained this rank's parameters, on whichever rank
    RNG state, user objects         from the old rank that had this rank's last layer, in the same replica if it
                                    exists: exact under the same plan, otherwise the closest match
    scaler, data position, report   from any rank, since all had the same

Holdfast draws no random numbers between steps, and within a step all generators are keyed by (seed, step, microbatch,
layer). The RNG state therefore matters only to user code between steps. Invariant: the result depends only on the
arguments.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch

from holdfast.ckpt.memory import metadata as blob
from holdfast.ckpt.scheduler_state import merge_scheduler
from holdfast.ckpt.snapshot_metadata import MASTER, InexactHistory, Origin, SnapshotMetadata, is_from_trainer
from holdfast.ckpt.universal.hyperparameters import Small, spelt
from holdfast.ckpt.universal.model import Checkpoint
from holdfast.proto.errors import ConfigError, HoldfastError
from holdfast.proto.ids import NO_STEP

from ..state.owner import MODEL_STATES, Entry, StateOwner
from ..state.tensor_views import DTYPES
from .restaged import counterpart, is_restaged, refusal, restage
from .roles import Role


@dataclass(frozen=True, slots=True)
class Ref:
    """Placeholder for a metadata tensor that has not been read yet."""

    name: str
    state: str


@dataclass(frozen=True, slots=True)
class Old:
    """The ranks whose state was saved. `slots` maps each to its metadata, with tensors as Refs."""

    where: str
    slots: Mapping[int, SnapshotMetadata]
    aliases: Mapping[str, str]
    states_by_name: Mapping[str, tuple[str, ...]]
    """Maps a parameter to the keys of its optimizer state."""
    step_dtype: str = ""
    """The dtype of the parameters' step counts, if they are stored as numbers."""
    stand_ins: Mapping[str, str] = field(default_factory=dict)
    """If these ranks lack a lost stage: for each of its parameters, the one whose optimizer settings it takes."""

    @staticmethod
    def of(checkpoint: Checkpoint) -> Old:
        """Read a checkpoint's ranks. Raises a one-line ConfigError if it was not written by a training run."""
        trainer, listed = checkpoint.metadata.get("trainer"), checkpoint.metadata.get("slots")
        where = str(checkpoint.root)
        if not isinstance(trainer, dict) or not isinstance(listed, dict) or not listed:
            raise ConfigError(f"{where} was not written by a training run and has no trainer section to resume from")
        try:
            slots = {
                int(slot): blob.decode(kept["blob"], [Ref(name, state) for name, state in kept["extras"]], expand=False)
                for slot, kept in listed.items()
            }
            step_dtype = str(trainer["step_dtype"])
        except (HoldfastError, KeyError, TypeError, ValueError) as error:
            raise ConfigError(f"{where} has an unreadable trainer section: {error}") from None
        states: dict[str, tuple[str, ...]] = {}
        for (name, state), tensor in checkpoint.states.items():
            if tensor.role == "optim" or state == MASTER:
                states[name] = (*states.get(name, ()), state)
        return Old(where, dict(sorted(slots.items())), checkpoint.aliases, states, step_dtype)

    @property
    def first(self) -> Origin:
        """The origin of the lowest slot."""
        return next(iter(self.slots.values()))["origin"]

    @property
    def layers(self) -> int:
        """Number of layers in the model."""
        return int(self.first["units"])

    @property
    def by_trainer(self) -> bool:
        """Whether a Trainer produced the state, as opposed to a protected script."""
        return is_from_trainer(self.first)

    @property
    def replicas(self) -> int:
        """Number of pipeline replicas."""
        return int(self.first["replicas"])

    @property
    def optimizers(self) -> list[str]:
        """The optimizer classes. Stages may have used different ones, and a stage that trained nothing has none."""
        return sorted({str(meta["origin"]["optimizer"]) for meta in self.slots.values()} - {""})

    def user_names(self, own: SnapshotMetadata) -> set[str]:
        """Return the names of the user's objects. Each stage of a script may have others."""
        if is_restaged(self.slots, own):
            return {name for meta in self.slots.values() for name in meta["user"]}
        if "pipeline" in own:
            return set(self.slots[self.source_of(own)]["user"])
        return {*next(iter(self.slots.values()))["user"], *self.uneven_states(own)}

    def uneven_states(self, own: SnapshotMetadata) -> dict[str, Any]:
        """Return the states of those objects of a rank with metadata `own` that only some of the old ranks had."""
        states: dict[str, Any] = {}
        for meta in reversed(list(self.slots.values())):
            names = meta.get("uneven", {}).get("names", ())
            states |= {name: meta["user"][name] for name in names if name in meta["user"] and name in own["user"]}
        return states

    def is_resharded(self, own: SnapshotMetadata) -> bool:
        """Whether a rank with metadata `own` is known to shard its DTensors differently, or has other stages."""
        now = own.get("sharding")
        return is_restaged(self.slots, own) or self.slots[self.nearest(own["origin"])].get("sharding", now) != now

    def first_names(self) -> dict[str, str]:
        """Map each further name of a script's tied parameter to the one in its optimizer's groups."""
        origins = [] if self.by_trainer else [meta["origin"] for meta in self.slots.values()]
        return {second: first for origin in origins for first, second in origin["ties"]}

    def nearest(self, now: Origin) -> int:
        """Return the slot whose RNG state and user objects go to the rank with origin `now`."""
        hosted = now["hosted"]
        holders = [s for s, meta in self.slots.items() if hosted and hosted[-1] in meta["origin"]["hosted"]]
        same = [slot for slot in holders if self.slots[slot]["origin"]["replica"] == now["replica"]]
        return (same or holders or list(self.slots))[0]

    def goes_by_role(self, own: SnapshotMetadata) -> bool:
        """Whether ranks are matched by their roles. Those of an earlier release keep their numbers in its layout."""
        if self.by_trainer:
            return False
        is_resized = self.first["world_size"] != own["origin"]["world_size"]
        return "role" in self.first or is_resized or self.is_resharded(own) or bool(self.stand_ins)

    def source_of(self, own: SnapshotMetadata) -> int:
        """Return the slot whose generators, position in the data and objects go to the rank with metadata `own`."""
        return counterpart(self.slots, own) if self.goes_by_role(own) else self.nearest(own["origin"])

    def of_another_replica(self, slot: int, now: Origin) -> bool:
        """Whether the slot belonged to a different replica than origin `now`, with the replica count unchanged."""
        before = self.slots[slot]["origin"]
        return bool(before["replicas"] == now["replicas"] and before["replica"] != now["replica"])

    def by_nearness(self, now: Origin | None) -> list[int]:
        """Return the slots, beginning with the nearest. Unwrapped replicas may differ in any part of their state."""
        nearest = min(self.slots) if now is None else self.nearest(now)
        return [nearest, *(slot for slot in sorted(self.slots) if slot != nearest)]

    def group_of(self, now: Origin | None = None) -> dict[str, tuple[int, int]]:
        """Map each parameter to (slot, index of its group in that slot)."""
        places = {
            name: (slot, index)
            for slot in reversed(self.by_nearness(now))
            for index, group in enumerate(self.slots[slot].get("groups", ()))
            for name in group["names"]
        }
        others = {**self.first_names(), **self.stand_ins}
        tied = {second: places[first] for second, first in others.items() if first in places}
        return places | {name: place for name, place in tied.items() if name not in places}


def trained(own: SnapshotMetadata, old: Old) -> list[str]:
    """Return the parameters that an owner with metadata `own` trains after loading the old state."""
    return [name for group in _groups(own, old) for name in group["names"]]


def _groups(own: SnapshotMetadata, old: Old) -> list[Mapping[str, Any]]:
    """Return the owner's groups, or the old ones if the script had added groups (protect/state/script_state.py)."""
    nearest = old.slots[old.nearest(own["origin"])]
    return list((nearest if nearest.get("grown") else own).get("groups", ()))


def wanted(entries: Sequence[Entry], own: SnapshotMetadata, old: Old) -> list[tuple[str, str]]:
    """Return the name and state of every tensor needed by an owner with these entries and metadata."""
    found = [(entry.name, entry.state) for entry in entries if entry.state in MODEL_STATES]
    for name in trained(own, old):
        found += [(name, state) for state in old.states_by_name.get(old.aliases.get(name, name), ())]
    return found


def compose(owner: StateOwner, old: Old, read: Callable[[str, str], torch.Tensor]) -> SnapshotMetadata:
    """Build the metadata with which the owner resumes from `old`. `read` loads a tensor by name and state."""
    own = owner.metadata()
    has_other_stages = is_restaged(old.slots, own) or bool(old.stand_ins)
    nearest = old.slots[old.source_of(own)]
    aliases = {**old.first_names(), **old.aliases}
    meta = nearest.copy()
    if old.goes_by_role(own):
        from .reseeding import reseeding_of

        meta["reseeding"] = reseeding_of(nearest, Role.of(own), [*old.slots.values()], partial(_resolve, read=read))
    if uneven := old.uneven_states(own):
        meta["user"] = uneven | nearest["user"]
    scalars = [old.slots[slot].get("scalars", {}) for slot in old.by_nearness(own["origin"])]
    meta["scalars"] = {
        name: found[first]
        for name in trained(own, old)
        for found in reversed(scalars)
        if (first := aliases.get(name, name)) in found
    }
    meta.pop("groups", None)
    meta.pop("scheduler", None)
    meta["extra"] = {
        name: value for slot in (*old.slots.values(), nearest) for name, value in slot.get("extra", {}).items()
    }
    meta["outside"] = sorted({name for slot in old.slots.values() for name in slot.get("outside", ())})
    if devices := {path: at for slot in (*old.slots.values(), nearest) for path, at in slot.get("devices", {}).items()}:
        meta["devices"] = devices
    if orders := {path: order for slot in old.slots.values() for path, order in slot.get("dim_orders", {}).items()}:
        meta["dim_orders"] = orders
    if (loop := own.get("loop")) is not None:  # loop memory belongs to the rank, whichever layers it has
        meta["loop"] = old.slots.get(loop["rank"], nearest).get("loop")
    counters = [slot["counters"] for slot in (*old.slots.values(), nearest) if "counters" in slot]
    if counters:  # The nearest rank may have had no parameters to train.
        meta["counters"] = counters[-1]
    meta["by_hand"] = max(slot.get("by_hand", NO_STEP) for slot in old.slots.values())
    meta["lossy"] = _lossy(old, {entry.name.partition(".")[0] for entry in owner.entries()})
    if "groups" in own:
        places = old.group_of(own["origin"])
        # A stage with only frozen parameters may have had no optimizer.
        idle = {entry.name for entry in owner.entries() if entry.frozen and has_other_stages} - places.keys()
        groups = [{**group, "names": [n for n in group["names"] if n not in idle]} for group in _groups(own, old)]
        pairs = _pairs(groups, old, places, read)
        meta["groups"] = [old.slots[slot]["groups"][index] for slot, index in pairs]
        schedulers = {slot: old.slots[slot].get("scheduler") for slot, _ in pairs}
        if "scheduler" in own:
            if None in schedulers.values():
                raise ConfigError(f"{old.where} has no scheduler state: it was written without one")
            meta["scheduler"] = merge_scheduler(schedulers, pairs)
        if has_other_stages:
            restage(meta, own, old.slots, pairs, lambda value: _resolve(value, read))
            if (unmatched := meta["restaged"].unmatched) and not old.stand_ins:
                raise refusal(f"each stage had its own state of {unmatched[0]}", ", or leave that out of protect()")
    resolved: SnapshotMetadata = _resolve(meta, read)
    return resolved


def _lossy(old: Old, hosted: Collection[str]) -> InexactHistory:
    """Return since when the old run was inexact, and which of the hosted layers it had rebuilt."""
    found = [meta["lossy"] for meta in old.slots.values() if "lossy" in meta]
    since = min((lossy["since"] for lossy in found if lossy["since"]), default=0)
    rebuilt = {layer: step for lossy in found for layer, step in lossy["rebuilt"].items() if layer in hosted}
    return {"since": since, "rebuilt": rebuilt}


def _pairs(
    groups: Sequence[Mapping[str, Any]],
    old: Old,
    where: Mapping[str, tuple[int, int]],
    read: Callable[[str, str], torch.Tensor],
) -> list[tuple[int, int]]:
    """For each optimizer group, return (slot, index) of the old group that contained its parameters."""
    pairs: list[tuple[int, int]] = []
    boosted = {slot for slot, meta in old.slots.items() if "lossy" in meta and meta["lossy"]["rebuilt"]}
    for number, group in enumerate(groups):
        found = [where[name] for name in group["names"] if name in where]
        if len(found) < len(group["names"]):
            lost = next(name for name in group["names"] if name not in where)
            raise ConfigError(f"{old.where} has {lost} in no optimizer group: that run did not train it")
        merged = [old.slots[slot]["groups"][index] for slot, index in set(found)]
        # What an optimizer has derived from a rebuilt layer's higher rate, such as its maximum, may differ.
        if boosted and merged:
            found.sort(key=lambda place: place[0] in boosted)
            derived = {key for key in merged[0] if all(_has_changed(key, group, other) for other in merged)} - {"lr"}
            merged = [{key: other[key] for key in other if key not in derived} for other in merged]
        if len({_text(other, read) for other in merged}) > 1:
            raise ConfigError(
                f"{old.where}: the parameters of optimizer group {number} were in groups with different settings"
            )
        pairs.append(found[0] if found else _counterpart(group, number, old) or next(iter(where.values())))
    return pairs


def _counterpart(group: Mapping[str, Any], number: int, old: Old) -> tuple[int, int] | None:
    """For an empty group, find an old one in the same position that has the same kinds of settings."""
    for slot, meta in old.slots.items():
        groups = meta.get("groups", [])
        if number < len(groups) and groups[number].keys() >= group.keys():
            return slot, number
    return None


def _has_changed(key: str, initial: Mapping[str, Any], group: Mapping[str, Any]) -> bool:
    return isinstance(group.get(key), float) and group[key] != initial.get(key)


def _text(group: Mapping[str, Any], read: Callable[[str, str], torch.Tensor]) -> str:
    """Return a group's settings as comparable text. Each rank has its own tensors, so use their dtype and bits."""

    def small(value: Any) -> Small | None:
        if not isinstance(value, Ref):
            return None
        tensor = read(value.name, value.state)
        return Small(DTYPES[tensor.dtype], tuple(tensor.shape), tensor.view(-1).view(torch.uint8).numpy().tobytes())

    return repr(spelt({key: value for key, value in group.items() if key != "names"}, small, lambda value: value))


def _resolve(value: Any, read: Callable[[str, str], torch.Tensor]) -> Any:
    """Return `value` with every Ref replaced by its tensor."""
    if isinstance(value, Ref):
        return read(value.name, value.state)
    if isinstance(value, dict):
        resolved = type(value)()
        for key, item in value.items():
            resolved[key] = _resolve(item, read)
        return resolved
    if isinstance(value, (list, tuple)):
        return type(value)(_each(value, read))
    return value


def _each(values: Sequence[Any], read: Callable[[str, str], torch.Tensor]) -> Iterator[Any]:
    for item in values:
        yield _resolve(item, read)
