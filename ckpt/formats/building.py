"""Collects what a reader of a format finds, piece by piece, and makes a Checkpoint of it.

    builder.add("w", "exp_avg", "F32", (13, 10), slab, role="optim")   ...   builder.checkpoint(...)

Readers find a tensor's pieces in several files, and find some tensors twice (replicas). This keeps the first
of two equal pieces, and refuses what disagrees. Invariants:

* all pieces of a tensor agree on dtype, shape and role;
* groups name each parameter once, steps are typed (whole numbers are int), metadata is JSON.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from typing import Any, Final

from ..dtypes import ITEM_BYTES
from ..universal.accounting import FRAMEWORK
from ..universal.errors import CorruptError
from ..universal.geometry import validate
from ..universal.hyperparameters import Small, spelt
from ..universal.model import Checkpoint, Kept, ParamGroup, Role, Slab, TensorState
from .pickles.inert import Instance
from .torch_files.read import Storage, Stored, opened, plain

CLIENT: Final = "$client/"
"""Tensors that belong to no parameter (a generator's state in somebody's metadata) are named after their place."""
TOPICS: Final = "holdfast"
"""Where a framework's file that we wrote has what our metadata says of the job, as it is (objects.beside)."""


@dataclass(slots=True)
class Builder:
    """What has been found so far."""

    facts: dict[tuple[str, str], tuple[str, tuple[int, ...], Role]] = field(default_factory=dict)
    slabs: dict[tuple[str, str], dict[object, Slab]] = field(default_factory=dict)
    aliases: dict[str, str] = field(default_factory=dict)
    steps: dict[str, int | float] = field(default_factory=dict)
    hyper: dict[int, list[dict[str, Any]]] = field(default_factory=dict)
    """Of each group, as found; one, unless files spell it differently."""
    members: dict[int, dict[str, None]] = field(default_factory=dict)
    repeated: dict[tuple[str, str], list[Slab]] = field(default_factory=dict)
    """Slabs of what other slabs hold already, and which should have the same bytes."""
    parsed: list[str] = field(default_factory=list)
    """Files that were read, whether or not they hold a tensor."""

    def add(
        self, name: str, state: str, dtype: str, shape: tuple[int, ...], slab: Slab | None, *, role: Role = "param"
    ) -> None:
        """One piece of a tensor; a piece of the same place that is already known is a replica and is left out."""
        key = (name, state)
        known = self.facts.setdefault(key, (dtype, shape, role))
        if known != (dtype, shape, role):
            raise CorruptError(
                "two pieces of one tensor disagree",
                name=name,
                state=state,
                file=slab.span.file if slab else "",
                one=f"{known[0]}{list(known[1])}",
                other=f"{dtype}{list(shape)}",
            )
        found = self.slabs.setdefault(key, {})
        if slab is not None and slab.elements:
            found.setdefault(slab.box if slab.flat is None else slab.flat, slab)

    def whole(self, name: str, state: str, tensor: Stored, *, role: Role = "param") -> None:
        """A tensor that lies in one piece."""
        self.add(name, state, tensor.dtype, tensor.shape, tensor.slab(), role=role)

    def step(self, name: str, step: float) -> None:
        value = int(step) if float(step).is_integer() else float(step)
        if self.steps.setdefault(name, value) != value:
            raise CorruptError(
                "one parameter at two steps: files of different saves", name=name, one=self.steps[name], other=value
            )

    def group(self, index: int, hyper: Mapping[str, Any], params: Mapping[str, Any] | list[str]) -> None:
        """A part of a group; parts of several pipeline stages add up, if their hyper-parameters are equal."""
        value = {key: item for key, item in hyper.items() if key != "params"}
        known = self.hyper.setdefault(index, [])
        if value not in known:
            known.append(value)
        self.members.setdefault(index, {}).update(dict.fromkeys(params))

    def split_client(self, value: Any, path: str = "", *, tuples: bool = False) -> Any:
        """`value` as JSON; tensors in it become opaque tensors of the checkpoint, so that their bytes come along.

        `tuples` are told from lists, for values that a program takes back.
        """
        if isinstance(value, Storage):
            value = value.whole()
        if isinstance(value, Stored):
            return {"$tensor": self._opaque(CLIENT + path, value)}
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
        """Keep a tensor that is no parameter's, under its place or, if another has that, one like it."""
        same = (tensor.dtype, tensor.shape, "opaque"), ([tensor.slab()] if tensor.elements else [])
        while (key := (name, "opaque")) in self.facts and (self.facts[key], [*self.slabs[key].values()]) != same:
            name += "'"
        self.whole(name, "opaque", tensor, role="opaque")
        return name

    def checkpoint(
        self, root: Path, form: str, *, metadata: Mapping[str, Any], completeness: Mapping[str, Kept]
    ) -> Checkpoint:
        """All of it, validated."""
        states = {
            key: TensorState(key[0], key[1], dtype, shape, tuple(self.slabs.get(key, {}).values()), role)
            for key, (dtype, shape, role) in self.facts.items()
        }
        names = {name for name, _ in states}
        aliases = {alias: owner for alias, owner in self.aliases.items() if alias not in names}
        groups = tuple(
            ParamGroup(i, self._settled(root, index), tuple(self.members[index]))
            for i, index in enumerate(sorted(self.hyper))
        )
        found = Checkpoint(
            root=root,
            format=form,
            states=states,
            aliases=aliases,
            groups=groups,
            steps=self.steps,
            metadata=lifted(metadata),
            completeness=completeness,
            copies={key: tuple(slabs) for key, slabs in self.repeated.items()},
            parsed=tuple(self.parsed),
        )
        validate(found)
        return found

    def _settled(self, root: Path, index: int) -> dict[str, Any]:
        """The hyper-parameters of a group, tensors among them read: theirs is the say, not where they lie."""
        first, *others = (spelt(found, lambda value: small_of(root, value), plain) for found in self.hyper[index])
        if any(other != first for other in others):
            raise CorruptError("one optimizer group with two sets of hyper-parameters", group=index)
        return first


def lifted(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Metadata with the topics that a writer of ours put among the job's values; what the format itself says wins."""
    client = metadata.get("client")
    kept = client.get(TOPICS) if isinstance(client, dict) else None
    if not isinstance(client, dict) or not isinstance(kept, dict):
        return dict(metadata)
    found, left = dict(metadata), {}
    for topic, value in kept.items():
        said = found.get(topic)
        if isinstance(value, dict) and isinstance(said, dict) and topic not in ("client", "source"):
            found[topic] = {**value, **{key: item for key, item in said.items() if item is not None}}
        elif said is None and (isinstance(value, dict) or topic not in ("trainer", "scaler")):
            found[topic] = value
        else:
            left[topic] = value
    own = {key: value for key, value in client.items() if key != TOPICS}
    if FRAMEWORK in found and "lr_scheduler" in own and found.get("scheduler") is None:  # where DCP has it
        found["scheduler"] = own.pop("lr_scheduler")
    return {**found, "client": {**own, **({TOPICS: left} if left else {})}}


def small_of(root: Path, value: Any) -> Small | None:
    """A tensor with its bytes; None for any other value."""
    if not isinstance(value, Stored):
        return value if isinstance(value, Small) else None
    with opened(root / value.file) as fd:
        return small_in(fd, value)


def small_in(fd: int, tensor: Stored) -> Small:
    """The same, from an open file."""
    item = ITEM_BYTES[tensor.dtype]
    data = os.pread(fd, tensor.nbytes, tensor.offset)
    steps = [[at * step for at in range(n)] for n, step in zip(tensor.shape, tensor.strides, strict=True)]
    return Small(tensor.dtype, tensor.shape, b"".join(data[sum(at) * item :][:item] for at in product(*steps)))
