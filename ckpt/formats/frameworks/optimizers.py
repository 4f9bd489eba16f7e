"""Converts between a framework's list of optimizers and the states and groups of one checkpoint.

Each optimizer has an entry in the metadata topic "framework":

    {"key": "optimizer", "groups": [0, 1]}                             indices into Checkpoint.groups
    {"key": "optimizer_1", "numbered": [{"hyper": {...}, "params": ["$optimizer_1/0", ...]}]}

The second form is used when the files do not show which parameter a state belongs to. Both forms go back to the
framework with every state under its original number, even if an inferred owner was wrong.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ...universal.accounting import framework_parts
from ...universal.hyperparameters import spelt
from ...universal.model import Checkpoint, Kept, ParamGroup
from ...universal.read import Reader
from ..builder import Builder, small_of
from ..torch_files.objects import from_json, tensor_of
from ..torch_files.optimizer import GUESSED, Shape, assign_states, is_trainable, owners_of, state_shape
from ..torch_files.read import plain
from ..torch_files.state_dict import MakeTensor, join, optimizer_of
from .parameter_order import Compare, infer_owners


def numbered(stem: str, index: int) -> str:
    """`optimizer`, `optimizer_1`, ..., as Accelerate numbers its files."""
    return f"{stem}_{index}" if index else stem


@dataclass(slots=True)
class OptimizerCollector:
    """Adds optimizer state dicts to a builder that already has the weights."""

    builder: Builder
    root: Path
    compare: Compare
    by_decay: bool = False
    entries: list[dict[str, Any]] = field(default_factory=list)
    rest: dict[str, Any] = field(default_factory=dict)
    """Entry key -> the part of its state dict that is not a parameter's tensor."""
    notes: list[str] = field(default_factory=list)

    @property
    def completeness(self) -> Kept:
        return "absent" if not self.entries else "remapped" if GUESSED in self.notes else "exact"

    def add(self, value: Mapping[str, Any], label: str) -> None:
        """Add one optimizer; `label` names it in notes."""
        key, groups = numbered("optimizer", len(self.entries)), value["param_groups"]
        ids = [index for group in groups for index in group["params"]]
        states = {index: state for index, state in value["state"].items() if isinstance(state, dict) and index in ids}
        entry: dict[str, Any] = {"key": key}
        owners = self._owners(groups, states)
        named = owners or {index: f"${key}/{position}" for position, index in enumerate(ids)}
        parts = [
            (
                {word: item for word, item in group.items() if word not in ("params", "param_names")},
                [named[index] for index in group["params"]],
            )
            for group in groups
        ]
        if owners is None:
            entry["numbered"] = [
                {"hyper": spelt(hyper, lambda item: small_of(self.root, item), plain), "params": names}
                for hyper, names in parts
            ]
            self.notes.append(
                f"{label} does not say which parameter each state belongs to: the states keep their numbers, which is "
                "enough to resume in the same framework; other formats need --param-names"
            )
        else:
            entry["groups"] = list(range(len(self.builder.hyper), len(self.builder.hyper) + len(parts)))
            for index, (hyper, names) in zip(entry["groups"], parts, strict=True):
                self.builder.group(index, hyper, names)
        unassigned = assign_states(self.builder, self.root, states, named)
        position = {name: index for index, name in named.items()}
        odd = {position[name]: state for name, state in unassigned.items()}
        odd |= {index: state for index, state in value["state"].items() if index not in states}
        rest = {word: item for word, item in value.items() if word not in ("state", "param_groups")}
        if odd or rest:
            self.rest[key] = {**rest, **({"state": odd} if odd else {})}
        self.entries.append(entry | _spelling(groups, states, ids))

    def _owners(self, groups: Sequence[Mapping[str, Any]], states: Mapping[Any, Any]) -> dict[Any, str] | None:
        facts = self.builder.facts
        model = {name: (dtype, shape) for (name, state), (dtype, shape, _) in facts.items() if state == "weight"}
        ids = [index for group in groups for index in group["params"]]
        listed = [group["params"] for group in groups] if all(isinstance(index, str) for index in ids) else None
        if listed is not None or any(group.get("param_names") for group in groups):
            match = owners_of(groups, states, model, self.builder.aliases, listed)
        else:
            trainable = {name: shape for name, (dtype, shape) in model.items() if is_trainable(name, dtype)}
            inferred = self._inferred(trainable, [[state_shape(states, i) for i in g["params"]] for g in groups])
            match = None if inferred is None else (dict(zip(ids, inferred[0], strict=True)), inferred[1])
        taken = {name for members in self.builder.members.values() for name in members}
        if match is None or taken.intersection(match[0].values()):
            return None
        if match[1] and GUESSED not in self.notes:
            self.notes.append(GUESSED)
        return match[0]

    def _inferred(
        self, trainable: Mapping[str, Shape], groups: list[list[Shape | None]]
    ) -> tuple[list[str], bool] | None:
        """Infer the owners among all parameters, or else within the only top-level module that fits completely."""
        shapes = [[shape for shape in group if shape is not None] for group in groups]
        if shapes != groups:
            return None
        found = infer_owners(trainable, shapes, self.compare, by_decay=self.by_decay)
        if found is not None:
            return found
        modules: dict[str, dict[str, Shape]] = {}
        for name, shape in trainable.items():
            modules.setdefault(name.partition(".")[0], {})[name] = shape
        wanted = sorted(shape for group in shapes for shape in group)
        fitting = [module for module in modules.values() if sorted(module.values()) == wanted]
        others = [shape for module in modules.values() if module not in fitting for shape in module.values()]
        if len(fitting) != 1 or all(others.count(shape) >= wanted.count(shape) for shape in set(wanted)):
            return None
        found = infer_owners(fitting[0], shapes, self.compare)
        return None if found is None else (found[0], True)


def _spelling(groups: Sequence[Mapping[str, Any]], states: Mapping[Any, Any], ids: list[Any]) -> dict[str, Any]:
    """Record how the state dict differs from the one that optimizer_of() builds."""
    found: dict[str, Any] = {}
    if ids != list(range(len(ids))):
        found["ids"] = plain(ids)
    if any(type(state.get("step")) in (int, float) for state in states.values()):
        found["plain_steps"] = True
    if any("param_names" in group for group in groups):
        found["param_names"] = [plain(group.get("param_names", [])) for group in groups]
    return found


def state_dicts(reader: Reader, make: MakeTensor = tensor_of) -> list[dict[str, Any]]:
    """The state dict of each optimizer, in the framework's order. Empty if an earlier conversion left one out."""
    checkpoint = reader.checkpoint
    if not framework_parts(checkpoint, "optimizers"):
        return [optimizer_of(reader, make=make)] if checkpoint.groups else []
    if checkpoint.completeness.get("optimizer") == "absent":
        return []
    client = checkpoint.metadata.get("client") or {}
    found = []
    for entry in framework_parts(checkpoint, "optimizers"):
        groups = _groups(checkpoint, entry)
        if groups is None:
            return []
        value = _respelled(optimizer_of(reader, groups, make), entry, groups, checkpoint.steps)
        join(value, from_json(client.get(entry["key"], {}), reader, data_objects=True))
        found.append(value)
    return found


def _groups(checkpoint: Checkpoint, entry: Mapping[str, Any]) -> list[ParamGroup] | None:
    if "numbered" in entry:
        return [ParamGroup(i, group["hyper"], tuple(group["params"])) for i, group in enumerate(entry["numbered"])]
    indices = entry.get("groups")
    if indices is None or any(index >= len(checkpoint.groups) for index in indices):
        return None
    return [checkpoint.groups[index] for index in indices]


def _respelled(
    value: dict[str, Any], entry: Mapping[str, Any], groups: Sequence[ParamGroup], steps: Mapping[str, float]
) -> dict[str, Any]:
    """Restore the differences that _spelling() recorded."""
    names = [name for group in groups for name in group.params]
    ids = entry["ids"] if len(entry.get("ids", ())) == len(names) else range(len(names))
    for position, state in value["state"].items():
        if entry.get("plain_steps") and "step" in state:
            state["step"] = steps[names[position]]
    for group, written in zip(value["param_groups"], entry.get("param_names", ()), strict=False):
        group["param_names"] = written
    for group in value["param_groups"]:
        group["params"] = [ids[position] for position in group["params"]]
    return {**value, "state": {ids[position]: state for position, state in value["state"].items()}}
