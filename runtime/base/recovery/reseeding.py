"""Decides which random generators a script's rank reseeds when it continues from a rank with another role. No I/O.

    a new data-parallel replica     gets other numbers, unless the replicas have shared that generator
    a new tensor-parallel member    gets the same numbers, unless the members have had their own

A state with one replica cannot show what replicas share. The script's seeds then do, if it has seeded torch by replica.
Invariant: a new seed depends only on the old state and the role, so ranks and generators that must agree still do.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from holdfast.ckpt.model_parts import StagePlace
from holdfast.ckpt.snapshot_metadata import SnapshotMetadata

from ..state.digest import digest
from .roles import Role

_COMPARED: Final = 8
"""How many old ranks show whether they share a generator. Every new rank reads their states."""


@dataclass(frozen=True, slots=True)
class Reseeding:
    """What a rank must know about the old ranks to derive its generators from those of `source`."""

    source: Role
    own: Role
    by_replica: frozenset[str] | None = None
    """The generators that have differed between the replicas. None if there was only one."""
    by_member: frozenset[str] = frozenset()

    def salt(self, name: str, seed: int, *, is_unknown: bool) -> tuple[int, int] | None:
        """What to mix into a generator that this rank's script has given `seed`. None if it continues as it is."""
        if self.by_replica is None:
            differs = is_unknown or self.source.seeds.get(name) != seed
        else:
            differs = name in self.by_replica
        replica = self.own.replica if differs and self.own.replica != self.source.replica else -1
        member = self.own.member if name in self.by_member and self.own.member != self.source.member else -1
        return None if replica == member == -1 else (replica, member)


def reseeding_of(
    source: SnapshotMetadata, own: Role, slots: Sequence[SnapshotMetadata], resolve: Callable[[Any], Any]
) -> Reseeding | None:
    """Compare the generators of `source` with those of the other old ranks. None if it had this rank's role."""
    role = Role.of(source)
    if (role.replica, role.member) == (own.replica, own.member):
        return None
    stages = StagePlace.of(source).stages
    holders = [(Role.of(meta), meta) for meta in slots if StagePlace.of(meta).stages == stages]
    replicas = [meta for other, meta in holders if other.member == role.member]
    members = [meta for other, meta in holders if other.replica == role.replica]

    def differing(group: Sequence[SnapshotMetadata]) -> frozenset[str]:
        states = [_generators(meta, [*role.seeds, *own.seeds]) for meta in group[:_COMPARED]]
        return frozenset(name for name in states[0] if len({digest(resolve(one.get(name))) for one in states}) > 1)

    return Reseeding(role, own, differing(replicas) if len(replicas) > 1 else None, differing(members))


def _generators(meta: SnapshotMetadata, names: Sequence[str]) -> Mapping[str, Any]:
    """The states of the global generators, the loader's, and those among the named objects."""
    position = meta["user"].get("run", {}).get("data") or {}
    passed = {name: meta["user"][name] for name in names if name in meta["user"]}
    return {**passed, **position.get("generators", {}), **meta["rng"]}
