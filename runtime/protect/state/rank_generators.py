"""Finds a rank's role in the declared meshes and groups, and gives it the generators of that role after a restore.

base/recovery/reseeding.py decides which generators are reseeded.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any, Final

import torch
import torch.distributed as dist

from holdfast.ckpt.snapshot_metadata import SnapshotMetadata

from ...base import torch_compat
from ...base.data.generators import Generators, States, of_process
from ...base.device import rng
from ...base.device.backend import generators
from ...base.recovery.roles import Role
from ...base.state.digest import digest
from ...base.state.dtensor import is_sharded
from ...base.state.plain_data import generator_state
from .param_names import Named, is_a
from .stages import Pipeline

if TYPE_CHECKING:
    from ...base.recovery.reseeding import Reseeding

_COMPARED_SEEDS: Final = 8


def role_of(rank: int, world_size: int, named: Named, pipeline: Pipeline | None) -> Role:
    """DDP and FSDP2 declare replicas. The ranks over which any other DTensor is sharded compute one together."""
    holders = list(range(world_size) if pipeline is None else pipeline.holders)
    position = holders.index(rank)
    if pipeline is not None and pipeline.declares_replicas:
        members = max(len(holders) // pipeline.place.replicas, 1)
        return Role(pipeline.place.replica, position % members, members, is_declared=True)
    data_groups = [dist.get_process_group_ranks(wrapper.process_group) for wrapper in named.replicated]
    for module in (module for module in named.modules if is_a(module, "FSDPModule")):
        data_groups += _groups(list(module.parameters()), of_fsdp=True)
    if data_groups:
        group = _largest(data_groups, holders, rank)
        return Role(group.index(position), _number_of(group), max(len(holders) // len(group), 1), is_declared=True)
    tensor_groups = _groups([place.get() for place in named.parameters.values()], of_fsdp=False)
    group = _largest(tensor_groups, holders, rank)
    return Role(_number_of(group), group.index(position), len(group), is_declared=len(group) > 1)


def _largest(groups: Iterable[Sequence[int]], holders: Sequence[int], rank: int) -> list[int]:
    """The largest group with `rank`, as positions among `holders`. A script's own numbering may leave none."""
    positions = {other: position for position, other in enumerate(holders)}
    largest = max((group for group in groups if rank in group), key=len, default=[rank])
    return [positions[other] for other in largest if other in positions]


def _groups(tensors: Sequence[Any], *, of_fsdp: bool) -> Iterator[list[int]]:
    """The ranks along the sharding axes of each layout. FSDP2's axes come first, and end with its sharding one."""
    for mesh, placements in dict.fromkeys((one.device_mesh, one.placements) for one in tensors if is_sharded(one)):
        axes = [axis for axis, placement in enumerate(placements) if not placement.is_replicate()]
        if of_fsdp:
            axes = list(range(min(axes, default=0) + 1))
        index = tuple(slice(None) if axis in axes else at for axis, at in enumerate(mesh.get_coordinate()))
        yield mesh.mesh[index].flatten().tolist()


def _number_of(group: Sequence[int]) -> int:
    """The number of a group of positions, among the groups along the same axis of a mesh."""
    first, *others = sorted(group)
    stride = others[0] - first if others else 1
    block, offset = divmod(first, stride * len(group))
    return block * stride + offset if offset < stride else -2 - first  # An irregular mesh has no such numbers.


class RankGenerators:
    """One rank's global generators, those that were passed to protect(), and those of its loader."""

    def __init__(self, role: Role, devices: tuple[torch.device, ...], passed: Mapping[str, Any]) -> None:
        self.role = role
        self.reseeding: Reseeding | None = None
        """That of the loaded state."""
        self.has_moved = False
        """Whether that state is from a layout in which a replica had another number of ranks."""
        self._devices = devices
        self._global = of_process(devices[0]) | generators(devices)
        self._named: dict[str, Any] = {}
        self._seeds: dict[str, int] = {}
        self._passed = sorted(passed)[:_COMPARED_SEEDS]
        self._as_loaded: States = {}  # The generators that were reseeded only because the script gave them other seeds.
        self._shared: set[str] = set()
        self._add({**passed, **self._global})

    def _add(self, named: Mapping[str, Any]) -> None:
        self._named |= named
        self._seeds |= {name: digest(generator_state(generator)) for name, generator in named.items()}
        self._seeds |= _torch_seeds(named)

    def record(self) -> str:
        """The role as it is stored. A script may seed torch's generators again after protect()."""
        return json.dumps(asdict(replace(self.role, seeds=self._seeds | _torch_seeds(self._named))))

    def reseed(self, *names: str) -> None:
        """Call when those of the named objects that are generators have been loaded."""
        if self.reseeding is not None:
            loaded = Generators({name: self._named[name] for name in names if name in self._named})
            states = loaded.get()
            if self.reseeding.by_replica is None and not self.reseeding.by_member:
                self._as_loaded |= states
            loaded.put(self._reseeded(states))

    def passed_seeds(self) -> list[int | None]:
        """Identifies the seeds of the generators that were passed to protect(). All ranks have the same length."""
        seeds: list[int | None] = [digest([name, self._seeds[name]]) for name in self._passed]
        return seeds + [None] * (_COMPARED_SEEDS - len(seeds))

    def keep_shared(self, are_equal: Sequence[bool]) -> None:
        """Undo reseed() where all replicas have equal passed_seeds(), as when rank 0 draws one for each launch."""
        shared = {name for name, is_equal in zip(self._passed, are_equal, strict=False) if is_equal}
        Generators(self._named).put({name: state for name, state in self._as_loaded.items() if name in shared})
        self._as_loaded = {}

    def loading(self, metadata: SnapshotMetadata) -> SnapshotMetadata:
        """Return the metadata with this role's global generators, as of its step and of the start of its epoch."""
        self.reseeding = metadata.get("reseeding")
        self.has_moved = "reseeding" in metadata and Role.of(metadata).members != self.role.members
        if self.reseeding is None:
            return metadata
        user = dict(metadata["user"])
        if turn := user.get("run", {}).get("turn"):
            user["run"] = {**user["run"], "turn": self._captured(turn)}
        return {**metadata, "user": user, "rng": self._captured(metadata["rng"])}

    def _captured(self, captured: dict[str, Any]) -> dict[str, Any]:
        with rng.preserved(self._devices):
            rng.restore(captured, self._devices)
            self.reseed(*self._global)
            return rng.capture(self._devices)

    def _salt(self, name: str) -> tuple[int, int] | None:
        assert self.reseeding is not None
        if name in self._shared:
            return None
        # A script that has seeded torch alike on all replicas may seed the global generators again after protect().
        is_unknown = name in self._global and self.reseeding.source.seeds.get("torch") == self._seeds["torch"]
        return self.reseeding.salt(name, self._seeds[name], is_unknown=is_unknown)

    def _reseeded(self, states: States) -> States:
        result = dict(states)
        for name in states.keys() & self._named.keys():
            if (salt := self._salt(name)) is not None:
                result[name] = Generators(self._named).derived(name, states[name], salt)
        return result

    def compare_seeds(self, own: Mapping[str, Any], place: str) -> None:
        """Find those of a loader's `own` generators that the setup has seeded as on the first replica.

        An old state with one replica cannot show that. `place` is unique to the generation and the stage.
        """
        self._add(own)
        seeds = {name: self._seeds[name] for name in own}
        store = torch_compat.world_store()
        key = f"holdfast seeds of {place}, member {self.role.member}"
        if self.role.replica == 0:
            store.set(key, json.dumps(seeds))
        elif own and self.role.replica > 0 and self.reseeding is not None and self.reseeding.by_replica is None:
            first = json.loads(store.get(key))
            self._shared = {name for name, seed in seeds.items() if first.get(name) == seed}

    def with_loader(self, own: Mapping[str, Any], position: Any, *, shares_order: bool) -> Any:
        """Add a loader's `own` generators, and return the restored position with the random numbers of this role."""
        self._add(own)
        if self.reseeding is None or position is None or shares_order:
            return position
        position = {**position, "generators": self._reseeded(position.get("generators", {}))}
        for key in {"sampler", "samples"} & position.keys():
            records = {number: self._reseeded(states) for number, states in position[key]["records"].items()}
            if records != position[key]["records"]:
                position |= {key: {**position[key], "records": records}, "drawn": (0, 0), "workers": {}}
        salts = [salt for name in [*own] or ["torch"] if (salt := self._salt(name))]
        if salts and position.get("seed") is not None:  # Persistent workers keep the seed of their first epoch.
            position |= {"seed": rng.key(position["seed"], *salts[0]), "workers": {}}
        return position


def _torch_seeds(named: Mapping[str, Any]) -> dict[str, int]:
    """Unlike a state, these do not depend on what the setup has drawn."""
    with rng.one_at_a_time:
        return {name: one.initial_seed() for name, one in named.items() if isinstance(one, torch.Generator)}
