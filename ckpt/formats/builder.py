"""Collects the pieces that a format's reader finds and builds a Checkpoint from them.

    builder.add("w", "exp_avg", "F32", (13, 10), slab, role="optim")   ...   builder.checkpoint(...)

A tensor's pieces can be spread over several files, and replicated tensors are found more than once. The builder keeps
the first of two pieces that cover the same region, and lists the second as its replica. Invariants:

* all pieces of a tensor agree on dtype, shape and role;
* a group lists each parameter once, integral steps are ints, and metadata is JSON.
"""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from typing import Any, Final

from ..dtypes import ITEM_BYTES
from ..universal.accounting import FRAMEWORK, PICKLED_AS, some
from ..universal.errors import CorruptError
from ..universal.geometry import lengths_of, slab_tiles, validate
from ..universal.hyperparameters import Small, spelt
from ..universal.model import Checkpoint, Kept, ParamGroup, Role, Slab, TensorState
from .pickles.inert import Defaulted, Global, Instance, Ordered, PathText, Size
from .torch_files.read import Storage, Stored, every_tensor, explain, opened, plain

CLIENT: Final = "$client/"
"""Name prefix for tensors that belong to no parameter, such as RNG state. The rest is their path in the metadata."""
TOPICS: Final = "holdfast"
"""The key under which Holdfast stores its metadata topics in a framework's file (see objects.client_values)."""
TYPES: Final[Mapping[type, str]] = {
    Size: "torch.Size",
    PathText: "pathlib.PosixPath",
    set: "builtins.set",
    frozenset: "builtins.frozenset",
}
"""The types that JSON lacks, and their names under PICKLED_AS."""
FACTORIES: Final = ("int", "float", "bool", "str", "list", "tuple", "dict", "set")
"""The built-in types that a defaultdict may be written with."""


@dataclass(slots=True)
class Builder:
    """The tensors, groups and steps that a reader has found so far."""

    facts: dict[tuple[str, str], tuple[str, tuple[int, ...], Role]] = field(default_factory=dict)
    slabs: dict[tuple[str, str], dict[object, Slab]] = field(default_factory=dict)
    aliases: dict[str, str] = field(default_factory=dict)
    steps: dict[str, int | float] = field(default_factory=dict)
    has_plain_steps: bool = False
    """Whether the optimizer counts its steps in Python integers instead of tensors."""
    hyper: dict[int, list[dict[str, Any]]] = field(default_factory=dict)
    """The hyperparameters of each group: one entry, unless the files represent them differently."""
    members: dict[int, dict[str, None]] = field(default_factory=dict)
    repeated: dict[tuple[str, str], list[Slab]] = field(default_factory=dict)
    """Slabs that duplicate data in other slabs and should have the same bytes."""
    parsed: list[str] = field(default_factory=list)
    """Files that were read, whether or not they hold a tensor."""
    subclasses: list[str] = field(default_factory=list)
    """The tensors that were added as their inner tensors."""
    notes: list[str] = field(default_factory=list)
    """What the user should know about how the files were read."""

    def add(
        self, name: str, state: str, dtype: str, shape: tuple[int, ...], slab: Slab | None, *, role: Role = "param"
    ) -> None:
        """Add one piece of a tensor. A second piece for the same region is a replica."""
        key = (name, state)
        known = self.facts.setdefault(key, (dtype, shape, role))
        if known != (dtype, shape, role):
            raise CorruptError(
                "two pieces of one tensor disagree on its dtype, shape or role",
                name=name,
                state=state,
                file=slab.span.file if slab else "",
                one=f"{known[0]}{list(known[1])}",
                other=f"{dtype}{list(shape)}",
            )
        found = self.slabs.setdefault(key, {})
        if slab is not None and slab.elements:
            first = found.setdefault(slab.box if slab.flat is None else slab.flat, slab)
            if first is not slab and first != slab:
                self.repeated.setdefault(key, []).extend(_as_boxes(slab, shape))

    def add_replica(self, name: str, tensor: Stored) -> None:
        """Add another copy of a weight or buffer. A tensor that cannot be one is left for census.py to report."""
        for key in ((name, "weight"), (name, "buffer")):
            fits = tensor.elements and self.facts.get(key, ())[:2] == (tensor.dtype, tensor.shape)
            if fits and tensor.slab() not in self.slabs[key].values():
                self.repeated.setdefault(key, []).append(tensor.slab())

    def add_tensor(self, name: str, state: str, tensor: Stored, *, role: Role = "param") -> None:
        """Add a complete tensor."""
        for slab in tensor.slabs() or (None,):
            self.add(name, state, tensor.dtype, tensor.shape, slab, role=role)

    def step(self, name: str, step: float) -> None:
        value = int(step) if float(step).is_integer() else float(step)
        if self.steps.setdefault(name, value) != value:
            raise CorruptError(
                "one parameter has two step counts: the files come from different saves",
                name=name,
                one=self.steps[name],
                other=value,
            )

    def group(self, index: int, hyper: Mapping[str, Any], params: Mapping[str, Any] | list[str]) -> None:
        """Add part of a parameter group. Parts from several pipeline stages must have equal hyperparameters."""
        value = {key: item for key, item in hyper.items() if key != "params"}
        known = self.hyper.setdefault(index, [])
        if value not in known:
            known.append(value)
        self.members.setdefault(index, {}).update(dict.fromkeys(params))

    def split_client(self, value: Any, path: str = "", *, tuples: bool = False) -> Any:
        """Convert `value` to JSON. Its tensors become opaque tensors of the checkpoint, so their data is preserved.

        With `tuples`, the types that JSON lacks are marked, for values that a program will load again.
        """
        found = self._spelled(value, path, tuples=tuples)
        if tuples and isinstance(value, Ordered):
            return {**found, PICKLED_AS: list(found)}
        if not tuples or not (kind := _type_of(value)):
            return found
        return {**found, PICKLED_AS: kind} if isinstance(value, dict) else {"$value": found, PICKLED_AS: kind}

    def _spelled(self, value: Any, path: str, *, tuples: bool) -> Any:
        if isinstance(value, Storage):
            value = value.as_tensor()
        if isinstance(value, Stored):
            return {"$tensor": self._opaque(CLIENT + path, value)}
        if isinstance(value, (dict, set, frozenset)):
            for place, tensor in every_tensor([key for key in value if not isinstance(key, str)], f"{path}.$key"):
                self._opaque(CLIENT + place, tensor)
        if isinstance(value, (set, frozenset)):
            members = (
                plain(one) if isinstance(one, Instance) else self.split_client(one, tuples=tuples) for one in value
            )
            return sorted(members, key=repr)
        if isinstance(value, dict):
            pairs = ((key if isinstance(key, str) else f"$key:{key!r}", item) for key, item in value.items())
            return {
                key: self.split_client(item, f"{path}.{key}" if path else key, tuples=tuples) for key, item in pairs
            }
        if isinstance(value, (list, tuple)):
            found = [self.split_client(item, f"{path}.{i}", tuples=tuples) for i, item in enumerate(value)]
            return {"$tuple": found} if tuples and isinstance(value, tuple) else found
        if isinstance(value, Instance):
            parts = {"args": list(value.args), "state": value.state, **({"items": value.items} if value.items else {})}
            inner = {key: self.split_client(part, path, tuples=tuples) for key, part in parts.items()}
            return {"$object": str(value.cls), **inner}
        return plain(value)

    def _opaque(self, name: str, tensor: Stored) -> str:
        """Add a tensor that belongs to no parameter. Return its name, which gets a suffix if it is already taken."""
        same = (tensor.dtype, tensor.shape, "opaque"), ([tensor.slab()] if tensor.elements else [])
        while (key := (name, "opaque")) in self.facts and (self.facts[key], [*self.slabs[key].values()]) != same:
            name += "'"
        self.add_tensor(name, "opaque", tensor, role="opaque")
        return name

    def checkpoint(
        self, root: Path, form: str, *, metadata: Mapping[str, Any], completeness: Mapping[str, Kept]
    ) -> Checkpoint:
        """Build and validate the checkpoint."""
        states = {
            key: TensorState(key[0], key[1], dtype, shape, tuple(self.slabs.get(key, {}).values()), role)
            for key, (dtype, shape, role) in self.facts.items()
        }
        names = {name for name, _ in states}
        aliases = {alias: owner for alias, owner in self.aliases.items() if alias not in names}
        groups = tuple(
            ParamGroup(i, self._hyper_of(root, index), tuple(self.members[index]))
            for i, index in enumerate(sorted(self.hyper))
        )
        notes = list(self.notes)
        if self.subclasses:
            notes.append(f"tensor subclasses are read as their inner tensors, NAME.ATTRIBUTE: {some(self.subclasses)}")
        if notes:
            source = metadata.get("source", {})
            metadata = {**metadata, "source": {**source, "notes": [*source.get("notes", ()), *notes]}}
        found = Checkpoint(
            root=root,
            format=form,
            states=states,
            aliases=aliases,
            groups=groups,
            steps=self.steps,
            metadata=lift_topics(metadata),
            completeness=completeness,
            copies={key: tuple(slabs) for key, slabs in self.repeated.items() if key in states},
            parsed=tuple(self.parsed),
        )
        validate(found)
        return found

    def _hyper_of(self, root: Path, index: int) -> dict[str, Any]:
        """Return a group's hyperparameters. Tensors among them are read, so they compare by value, not by location."""
        first, *others = (spelt(found, lambda value: small_of(root, value), plain) for found in self.hyper[index])
        if any(other != first for other in others):
            raise CorruptError("one optimizer group has two different sets of hyper-parameters", group=index)
        return first


def _type_of(value: Any) -> str | dict[str, str]:
    """Return the mark of a value's type, or "". A type that cannot be written is marked as an object: a loss."""
    match value:
        case Defaulted(factory=Global("builtins" | "__builtin__", name)):
            name = {"long": "int", "unicode": "str"}.get(name, name)
            return f"defaultdict:{name}" if name in FACTORIES else {"$global": "collections.defaultdict"}
        case Defaulted():
            return {"$global": "collections.defaultdict"}
    return TYPES.get(type(value), "")


def _as_boxes(slab: Slab, shape: tuple[int, ...]) -> list[Slab]:
    """Divide a flat range into boxes, which is how replicas are compared."""
    boxes = []
    for tile in slab_tiles(slab, shape):
        offset = slab.span.offset + tile.at(tile.box) * ITEM_BYTES[slab.dtype]
        boxes.append(Stored(slab.span.file, offset, slab.dtype, lengths_of(tile.box), tile.strides).slab(tile.box))
    return boxes


def lift_topics(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Move the topics that Holdfast stored among the job's values back into the metadata. Native values win."""
    client = metadata.get("client")
    kept = client.get(TOPICS) if isinstance(client, dict) else None
    if not isinstance(client, dict) or not isinstance(kept, dict):
        return dict(metadata)
    found, left = dict(metadata), {}
    for topic, value in kept.items():
        native = found.get(topic)
        if isinstance(value, dict) and isinstance(native, dict) and topic not in ("client", "source"):
            found[topic] = {**value, **{key: item for key, item in native.items() if item is not None}}
        elif native is None and (isinstance(value, dict) or topic not in ("trainer", "scaler")):
            found[topic] = value
        else:
            left[topic] = value
    own = {key: value for key, value in client.items() if key != TOPICS}
    if FRAMEWORK in found and "lr_scheduler" in own and found.get("scheduler") is None:  # DCP stores it under this key
        found["scheduler"] = own.pop("lr_scheduler")
    return {**found, "client": {**own, **({TOPICS: left} if left else {})}}


def small_of(root: Path, value: Any) -> Small | None:
    """Read a small tensor's data. Return None if `value` is not a tensor."""
    if not isinstance(value, Stored):
        return value if isinstance(value, Small) else None
    explain(value)
    with opened(root / value.file) as fd:
        return small_in(fd, value)


def small_in(fd: int, tensor: Stored) -> Small:
    """Read a small tensor's data from an open file."""
    item = ITEM_BYTES[tensor.dtype]
    data = os.pread(fd, tensor.nbytes, tensor.offset)
    steps = [[at * step for at in range(n)] for n, step in zip(tensor.shape, tensor.strides, strict=True)]
    return Small(tensor.dtype, tensor.shape, b"".join(data[sum(at) * item :][:item] for at in product(*steps)))
