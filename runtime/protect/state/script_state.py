"""The StateOwner (state/owner.py) for the objects that a script passes to protect().

    modules      parameters and buffers, by the model's own names (param_names.py)         ┐
    optimizers   their state for those parameters (state/optimizer.py)                     ├─ entries()
    others       state_dict() of schedulers, scalers, samplers, averages, user objects     ── metadata(), with RNG state

The model counts as one layer, number 0, that every rank hosts, and a rank's part of a DTensor is a set of its elements.
Any number of ranks can therefore load what another number saved. Tensors are registered once: entries() only checks
that they are still the same objects, and never calls state_dict() on modules or optimizers.

Invariant: between two optimizer steps, only entries marked `early` change. A parameter that no optimizer trains is
marked once it is seen to change (an average, a codebook, a manual update). So is any parameter that changed while it
was being copied (snapshot/mutation_check.py).
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from operator import is_
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.parameter import is_lazy
from torch.utils.hooks import RemovableHandle

from holdfast.ckpt.memory import metadata as blob
from holdfast.ckpt.snapshot_metadata import SnapshotMetadata, script_origin
from holdfast.proto.errors import ConfigError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.planning.plan import Partition

from ...device import rng
from ...device.backend import Devices, numerics_identity
from ...device.placement import on_devices, with_devices
from ...snapshot.mutation_check import Watch, fingerprint
from ...state.dtensor import LocalShard, is_sharded, local_of, placement_of, replicas_of, shard_of
from ...state.optimizer import OptimizerState, is_partitioned, is_torchs, local_optimizer
from ...state.owner import MODEL_STATES, Entry, Region, Tensors, needed
from ...state.script import InitialSettings, ScriptSetup
from ...state.tensor_views import DTYPES
from ...state.untracked import UntrackedState
from .adapters import FrameworkRecord, HookStates, Implicit, OptimizerExtras, active_layers, adapted, bare
from .module_flags import Attributes, Flags, WaitingGradients
from .param_names import Named, Registered, named
from .unsupported import refuse_unsupported

MIRRORED_BYTES: Final = 3 << 20
"""Ranks that share a snapshot mirror their other tensors to another host in one message of at most 4 MiB."""
_TABLES: Final = (nn.Embedding, nn.EmbeddingBag)


@dataclass(frozen=True, slots=True)
class _Loaded:
    """The state as load() left it, remembered until the script's loop resumes."""

    tensors: Watch
    fingerprints: dict[str, Any]
    flags: list[str]


class ScriptState:
    """One rank's protected state. The code that commits a step sets `step` and `born`.

    Args:
        objects: Modules, optimizers, and objects with state_dict() and load_state_dict(), by name.
        device: The device or devices of the state, whose generators are part of it.
        near: Ranks whose snapshots this rank can read. None means all.
        parity: Whether other hosts may hold parity of those snapshots.

    Raises:
        ConfigError: An object cannot be snapshotted.
    """

    def __init__(
        self,
        objects: Mapping[str, Any],
        *,
        rank: int,
        world_size: int,
        device: Devices,
        near: Collection[int] | None = None,
        parity: bool = False,
    ) -> None:
        self.step = 0
        self.born = 0  # generation that produced the state
        self.metrics: tuple[int, dict[str, float]] = (0, {})  # a step, and the scores of its weights
        self.overwritten = False  # whether load() has touched the initial weights
        self._rank = rank
        self._world_size = world_size
        self._near = near
        self._devices = (device,) if isinstance(device, torch.device) else tuple(device)
        objects = {name: adapted(value) for name, value in objects.items()}
        refuse_unsupported(objects)
        self._modules = {name: value for name, value in objects.items() if isinstance(value, nn.Module)}
        self._trainers = {n: bare(value) for n, value in objects.items() if isinstance(value, torch.optim.Optimizer)}
        self._only_torchs = all(is_torchs(one) for name in self._trainers for one in active_layers(objects[name]))
        self._others = {n: v for n, v in objects.items() if n not in self._modules and n not in self._trainers}
        for name, value in self._others.items():
            if not (hasattr(value, "state_dict") and hasattr(value, "load_state_dict")):
                raise ConfigError(f"{name} (a {type(value).__qualname__}) has no state_dict() and load_state_dict()")
        given = {n: one for n, one in self._others.items() if not self.is_implicit(n) or hasattr(one, "scheduler")}
        self._initial = InitialSettings(self.param_groups, given)
        self._record = self._initial.record()
        self._moving: set[str] = set()
        self._early: set[str] = set()
        self._thawed = False
        self._separate = False  # whether the replicas were seen to differ
        self._register()
        self._frozen = [p for wrapper in self.replicated for p in wrapper.parameters() if not p.requires_grad]
        self._list()
        implicit: dict[str, Any] = {f"{name} state_dict": OptimizerExtras(objects[name]) for name in self._trainers}
        self._others = {**implicit, "DDP hooks": HookStates(self.replicated), **self._others}
        self.others: Mapping[str, Any] = self._others  # the objects with state_dict(), by name
        self.outside = UntrackedState(self._modules)
        self.gradients = WaitingGradients(list(self._trainers.values()))
        self._flags = [Flags(self._named.modules, "training"), Flags(self._parameters.values(), "requires_grad")]
        # DDP skips the buffer broadcast after a no-grad forward, such as a validation before the loop.
        self._flags.append(Flags(self.replicated, "require_forward_param_sync"))
        self._attributes = Attributes(self._named.modules)
        self._kept_attributes: dict[str, float] = {}
        self._first_groups = self._group_counts()
        self._loaded: _Loaded | None = None
        self._growth_bytes = sum(one.growth_bytes() for one in self._others.values() if isinstance(one, Implicit))
        if self._check_others() + self._growth_bytes > MIRRORED_BYTES and parity:
            self.keep_separately()
        blob.encode(self.metadata(), is_tensor=lambda each: isinstance(each, torch.Tensor))

    def keep(self, name: str, value: Any) -> None:
        """Add an object with state_dict() and load_state_dict(), before the first snapshot or restore."""
        self._others[name] = value

    def _check_others(self) -> int:
        """Return the size of the tensors in the other objects' state dicts. Raises ConfigError if unsupported."""
        nbytes = 0
        for name, value in self._others.items():
            _, tensors = blob.encode(value.state_dict(), name, is_tensor=lambda each: isinstance(each, torch.Tensor))
            for path, tensor in tensors:
                _check(path, tensor)
                if is_sharded(tensor):
                    raise ConfigError(f"{path} is a DTensor: pass its module to protect()")
                nbytes += tensor.nbytes
        return nbytes

    # ---- registering --------------------------------------------------------------------------------

    def _register(self) -> None:
        """Find the parameters and the optimizers that train them."""
        self._named = found = self._find()
        self._parameters: dict[str, torch.Tensor] = {}
        self._ranges: dict[str, LocalShard] = {}
        for name, place in (found.parameters | found.buffers).items():
            tensor = place.get()
            if tensor is None:
                continue
            _check(name, tensor)
            if shard := shard_of(tensor, name):
                self._ranges[name] = shard
            if name in found.parameters:
                self._parameters[name] = tensor
        # With max_norm, a forward rescales the embedding rows in this rank's batch, so replicas differ.
        parts = [part for module in self._modules.values() for part in module.modules()]
        scaled = {id(part.weight) for part in parts if isinstance(part, _TABLES) and part.max_norm is not None}
        self._moving |= {name for name, parameter in self._parameters.items() if id(parameter) in scaled}
        self._kept = self._optimizers()
        self._elsewhere = {name for kept in self._kept for name in kept.elsewhere()}
        trained = {id(parameter) for kept in self._kept for parameter in kept.trained.values()}
        whole = [(found.parameters[name], p) for name, p in self._parameters.items() if name not in self._ranges]
        self._places = [(place.held, place.key) for place, _ in whole]
        self._whole = [parameter for _, parameter in whole]
        self._cut: list[Any] = [parameter for name, parameter in self._parameters.items() if name in self._ranges]
        self._still = {n: p for n, p in self._parameters.items() if id(p) not in trained and not p.is_inference()}
        self._sizes, self.untrained = self._group_sizes(), self._still.keys()
        self._settle()

    def _find(self) -> Named:
        return named(self._modules)

    def _optimizers(self) -> list[OptimizerState]:
        names = {id(parameter): name for name, parameter in self._parameters.items()}
        trainer_of: dict[str, str] = {}
        kept = []
        for label, optimizer in self._trainers.items():
            trained: dict[str, Any] = {}
            for parameter in (parameter for group in optimizer.param_groups for parameter in group["params"]):
                name = names.get(id(parameter))
                if name is None:
                    raise ConfigError(
                        f"{label} trains a parameter of shape {list(parameter.shape)} that is in no protected module: "
                        "pass its module to protect(), and create the optimizer after the model is wrapped and moved"
                    )
                if trainer_of.setdefault(name, label) != label:
                    raise ConfigError(f"{name} is trained by two optimizers, {trainer_of[name]} and {label}")
                trained[name] = parameter
            kept.append(OptimizerState(optimizer, trained, self._entry))
        return kept

    def _group_counts(self) -> list[int]:
        return [len(optimizer.param_groups) for optimizer in self._trainers.values()]

    def _group_sizes(self) -> list[int]:
        return [len(group["params"]) for optimizer in self._trainers.values() for group in optimizer.param_groups]

    def _settle(self) -> None:
        """Recompute the ranks with identical state, the plan digest and the origin."""
        self._peers = tuple(rank for rank in self._find_peers() if self._near is None or rank in self._near)
        self._versions = {name: parameter._version for name, parameter in self._still.items()}
        layout = [(name, tuple(p.shape), str(p.dtype), *placement_of(p)) for name, p in self._parameters.items()]
        self._sharding = hashlib.sha256(repr([one[3:] for one in layout]).encode()).hexdigest()[:16]
        shared = self._peers if self._named.replicated and len(self._peers) > 1 else len(self._peers) > 1
        self.plan_digest = hashlib.sha256(repr((self._world_size, shared, layout)).encode()).digest()
        kinds = [f"{type(o).__module__}.{type(o).__qualname__}" for o in map(local_optimizer, self.optimizers)]
        self._origin = partial(
            script_origin,
            rank=self._rank,
            world_size=self._world_size,
            ties=[list(tie) for tie in self._named.ties],
            optimizer=" and ".join(kinds),
            compute=numerics_identity(None, self._devices[0]),
        )

    def _find_peers(self) -> tuple[int, ...]:
        """Return the ranks that are guaranteed to have the same tensors, including this one.

        Wrappers keep weights and gradients equal, and the state of torch's own optimizers depends only on those.
        """
        alone = (self._rank,)
        replicas: dict[int, tuple[int, ...]] = {}
        for wrapper in self._named.replicated:
            if not wrapper.parameters_to_ignore and not wrapper._comm_hooks:
                ranks = tuple(sorted(dist.get_process_group_ranks(wrapper.process_group)))
                replicas |= dict.fromkeys(map(id, wrapper.parameters()), ranks)
        differ = self._named.buffers or self._moving or self._thawed or self._separate
        if differ or not self._only_torchs:
            return alone
        found = {replicas_of(p) if is_sharded(p) else replicas.get(id(p), alone) for p in self._parameters.values()}
        return found.pop() if len(found) == 1 else alone

    @property
    def replicated(self) -> list[DistributedDataParallel]:
        """The DDP wrappers among the modules."""
        return self._named.replicated

    # ---- capture ------------------------------------------------------------------------------------

    partition = 0
    """The partition number. It changes when the job restarts with a different number of ranks."""

    def keepers(self, before: Partition) -> tuple[int, ...]:
        """See StateOwner."""
        return self._peers if before.number == self.partition else before.stages[0].ranks

    def peers(self) -> tuple[int, ...]:
        """Return the ranks that have the same tensors, including this one."""
        return self._peers

    def entries(self) -> list[Entry]:
        """Return every tensor of the state, in a fixed order."""
        there = [held.get(key) for held, key in self._places]
        if not all(map(is_, there, self._whole)) or self._sizes != self._group_sizes():
            self._register()
            self._list()
        elif not self._listed():
            self._list()
        self._look()
        buffers = [
            self._entry(name, "buffer", buffer, early=True)
            for name, place in self._named.buffers.items()
            if (buffer := place.get()) is not None
        ]
        return self._entries + buffers

    @property
    def listed(self) -> list[Entry]:
        """The weights and optimizer state as of the last entries(): the same list while they are the same tensors."""
        return self._entries

    @property
    def optimizers(self) -> list[torch.optim.Optimizer]:
        """The optimizers, without their wrappers."""
        return list(self._trainers.values())

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The parameter groups of all optimizers."""
        return [group for optimizer in self._trainers.values() for group in optimizer.param_groups]

    def keep_separately(self) -> None:
        """Stop sharing snapshots with replicas: they differ, as in local SGD, or have too much state of their own."""
        if not self._separate:
            self._separate = True
            self._settle()

    def _listed(self) -> bool:
        """Whether the cached entries still match the live tensors."""
        unchanged = [kept.unchanged() for kept in self._kept]
        return all(unchanged) and self._memory == self._addresses() and self._trainable == self._requires_grad()

    def _requires_grad(self) -> list[bool]:
        return [parameter.requires_grad for parameter in self._parameters.values()]

    def _addresses(self) -> list[int]:
        """Return the parameters' addresses. Some optimizers, and FSDP2 in its first forward, replace the storage."""
        return [parameter.data_ptr() for parameter in chain(self._whole, [p._local_tensor for p in self._cut])]

    def _list(self) -> None:
        self._memory, self._trainable = self._addresses(), self._requires_grad()
        keeps = {name: kept for kept in self._kept for name in kept.trained}
        self._entries: list[Entry] = []
        for name, parameter in self._parameters.items():
            weight = self._entry(name, "weight", parameter.detach(), early=name in self._moving)
            self._entries.append(replace(weight, frozen=not parameter.requires_grad and not weight.early))
            if name in keeps:
                self._entries += keeps[name].entries(name)
        self._entries = [replace(entry, early=True) if entry.name in self._early else entry for entry in self._entries]

    def watch(self) -> Watch:
        """Watch the entries that must not change before the next optimizer step. Call after entries()."""
        late = [entry for entry in self._entries if not entry.early]
        return Watch(self.step, [(entry.name, self._watched(entry)) for entry in late])

    def _watched(self, entry: Entry) -> torch.Tensor:
        return self._parameters[entry.name] if entry.state == "weight" else entry.tensor

    def admits_snapshot(self) -> bool:
        """Whether a snapshot would be complete now. It is not while an engine holds accumulated gradients."""
        return True

    def hook_updates(self, wait: Callable[[], None]) -> list[RemovableHandle]:
        """Call `wait` before each update by an engine, as opposed to an optimizer."""
        return []

    def gather(self) -> None:
        """After load(), fetch the weights that only other ranks have stored. All ranks must call this."""

    def copy_early(self, names: Collection[str]) -> None:
        """Mark parameters that change between optimizer steps, so that they are cloned at commit."""
        self._early.update(names)
        self._list()

    def _look(self) -> None:
        """Detect parameters that change outside optimizer steps."""
        if not self._thawed and any(parameter.requires_grad for parameter in self._frozen):
            self._thawed = True  # DDP does not reduce this parameter's gradients, so replicas differ from now on
            self._settle()
        versions = {name: parameter._version for name, parameter in self._still.items()}
        if versions == self._versions:
            return
        moving = {name for name, version in versions.items() if version != self._versions[name]}
        self._versions = versions
        if not moving <= self._moving:
            self._moving |= moving
            self._settle()
            self._list()

    def _entry(self, name: str, state: str, tensor: torch.Tensor, *, early: bool = False) -> Entry:
        """Return the entry for the local part of a parameter, a buffer or an optimizer state tensor."""
        part = local_of(tensor)
        _check(f"{state} of {name}", part)
        cut = self._ranges.get(name)
        if cut is None or not part.dim():
            return Entry(name, state, part, early)
        if part.shape != cut.shape:
            raise ConfigError(
                f"cannot snapshot optimizer state {state}: it is sharded differently from parameter {name}"
            )
        return Entry(name, state, part, early, cut.whole, cut.start, selection=cut.selection)

    def future_entries(self, *, at_most: bool = False) -> list[Entry]:
        """Predict the optimizer state after the first step. `at_most` adds gradients that may accumulate."""
        piled = [self._entry(name, "gradient", p) for name, p in self._still.items() if at_most and p.requires_grad]
        if at_most and self._growth_bytes and self._entries and len(self._peers) == 1:
            room = torch.empty((), dtype=torch.uint8).expand(self._growth_bytes)
            piled.append(Entry(self._entries[0].name, "growth of other state", room))
        return [*piled, *(entry for kept in self._kept for entry in kept.future_entries(at_most=at_most))]

    def region(self, name: str, state: str, shape: tuple[int, ...]) -> Region:
        """Return the local elements, or None for the full tensor."""
        if name in self._elsewhere and state not in MODEL_STATES:
            return 0, 0
        cut = self._ranges.get(name)
        return cut.region if cut is not None and cut.whole == shape else None

    def metadata(self) -> SnapshotMetadata:
        """Return all state that is not an entry."""
        metadata: SnapshotMetadata = {
            "step": self.step,
            "signature": self.plan_digest.hex(),
            "origin": self._origin(generation=self.born, resized=bool(self.partition)),
            "user": self._user_states(),
            "extra": self.extra_states(),
            "groups": [group for kept in self._kept for group in kept.groups()],
            "scalars": {name: values for kept in self._kept for name, values in kept.scalars().items()},
            "report": None,
            "scaler": {},
            "rng": rng.capture(self._devices),
            "outside": self.outside.names,
            "flags": [flags.capture() for flags in self._flags],
            "attributes": self._attributes.capture(),
            "gradients": self.gradients.capture(self._kept, self._still),
            "graded": self.gradients.present(self._parameters),
            "grown": counts if (counts := self._group_counts()) != self._first_groups else [],
            "config": self._named.configs["config"],
            "early": sorted(self._early),
            "separate": self._separate,
        }
        metadata["origin"]["settings"] = self._record
        if topics := self._named.configs.get("model_topics"):
            metadata["model_topics"] = topics
        if self.metrics[0] == self.step and self.metrics[1]:
            metadata["metrics"] = self.metrics[1]
        if self._ranges:
            metadata["sharding"] = self._sharding
        for record in (one for one in self._others.values() if isinstance(one, FrameworkRecord)):
            metadata["framework"] = {**record.values, "modules": len(self._modules)}
        return with_devices(metadata, self._devices)

    def _user_states(self) -> dict[str, Any]:
        states = {name: value.state_dict() for name, value in self._others.items()}
        return {name: one for name, one in states.items() if not self.is_implicit(name) or one}

    # ---- restore ------------------------------------------------------------------------------------

    def setup(self, *, initialized: bool = True) -> ScriptSetup:
        """Describe the script for a restore from disk. Unless `initialized`, holdfast.build() has skipped weights."""
        unset = [name for name, place in self._named.buffers.items() if place.get() is None]
        found = list(filter(self.is_implicit, self._others))
        return ScriptSetup(self._initial, self._others, lambda one: one.tensor if initialized else None, unset, found)

    def forget(self) -> None:
        """Mark the state as invalid, because it may mix two steps."""
        self.step = NO_STEP

    def load(self, step: int, tensors: Tensors, metadata: SnapshotMetadata) -> None:
        """Load the state after `step`: parameters and settings in place, then schedulers and the other objects."""
        self.forget()
        self.overwritten = True
        metadata = on_devices(metadata, self._devices)
        self._grow(metadata.get("grown", []), metadata["groups"])
        with torch.no_grad():
            for name, parameter in self._parameters.items():
                part = local_of(parameter)
                part.copy_(needed(tensors, name, "weight").reshape(part.shape))
            for name, place in self._named.buffers.items():
                self._load_buffer(name, place, tensors)
            groups = metadata["groups"]
            for kept in self._kept:
                count = len(kept.optimizer.param_groups)
                kept.load(tensors, metadata["scalars"], groups[:count])
                groups = groups[count:]
            self.gradients.restore(metadata.get("gradients", {}), metadata.get("graded", ""), self._parameters)
        self._set_flags(metadata.get("flags", []))
        self._kept_attributes = metadata.get("attributes", {})
        self.set_attributes()
        self.outside.names = list(metadata.get("outside", ()))
        self.metrics = (step, metadata.get("metrics", {}))
        for name in self._named.speaking.keys() & metadata["extra"].keys():
            self._named.speaking[name].set_extra_state(metadata["extra"][name])
        for name, value in self._others.items():
            if name not in metadata["user"] and isinstance(value, Implicit):
                continue
            if name not in metadata["user"]:
                raise ConfigError(f"the snapshot has no state for {name}: it was not protected when it was taken")
            # Loading an object twice would detach the parts that the script has taken from it in between.
            if self._loaded is None or self._loaded.fingerprints.get(name) != fingerprint(value.state_dict()):
                value.load_state_dict(metadata["user"][name])
        origin = metadata["origin"]
        rng.restore(metadata["rng"], self._devices)
        if origin["replica"] != self._rank:  # a new rank must not draw the same numbers as the one it copied
            rng.seed(self._devices, rng.key(int(torch.randint(1 << 62, ())), self._rank))
        self._versions = {name: parameter._version for name, parameter in self._still.items()}
        if early := metadata.get("early"):
            self.copy_early(early)
        if metadata.get("separate"):
            self.keep_separately()
        self.step, self.born = step, origin["generation"]

    def set_attributes(self) -> list[str]:
        """Restore the modules' numeric attributes from the loaded state. Returns the names that could not be set."""
        return self._attributes.restore(self._kept_attributes)

    def extra_states(self) -> dict[str, Any]:
        """Return get_extra_state() of each module that defines it, by name."""
        return {name: module.get_extra_state() for name, module in self._named.speaking.items()}

    def is_implicit(self, name: str) -> bool:
        """Whether Holdfast found this object automatically. Callbacks normally create such state after protect()."""
        return isinstance(self._others.get(name), Implicit)

    def unrestored(self) -> list[str]:
        """Return the names of snapshotted state that had no object in this process to be restored into."""
        return [name for value in self._others.values() if isinstance(value, Implicit) for name in value.missing]

    def _set_flags(self, kept: list[str]) -> None:
        for flags, text in zip(self._flags, kept, strict=False):  # older checkpoints have none
            flags.restore(text)

    def _grow(self, counts: list[int], groups: list[dict[str, Any]]) -> None:
        """Add the parameter groups that the script had added after protect(). `counts` is per optimizer."""
        for optimizer, count in zip(self._trainers.values(), counts, strict=False):
            for group in groups[len(optimizer.param_groups) : count]:
                settings = {key: value for key, value in group.items() if key != "names"}
                if "param_names" in optimizer.param_groups[0]:
                    settings["param_names"] = list(group["names"])
                add = partial(_add_if_new, optimizer) if is_partitioned(optimizer) else optimizer.param_groups.append
                add({**settings, "params": [self._parameters[n] for n in group["names"]]})
                vars(optimizer)["add_param_group"] = partial(_add_if_new, optimizer)
            groups = groups[count:]
        if counts:
            self._register()
            self._list()

    def mark(self) -> None:
        """Remember what was loaded, for changed()."""
        own = [(entry.name, self._watched(entry)) for entry in self.entries()]
        self._loaded = _Loaded(Watch(0, own), self._fingerprints(), [flags.capture() for flags in self._flags])

    def changed(self) -> list[str]:
        """Return the names of the tensors and objects that changed since mark(). Flags are reset immediately."""
        if (loaded := self._loaded) is None:
            return []
        self._set_flags(loaded.flags)
        others = [name for name, now in self._fingerprints().items() if now != loaded.fingerprints.get(name)]
        return [*others, *sorted(loaded.tensors.changed())]

    def unmark(self) -> None:
        """Forget the mark, because the loop is resuming."""
        self._loaded = None
        for optimizer in self._trainers.values():
            vars(optimizer).pop("add_param_group", None)

    def _fingerprints(self) -> dict[str, Any]:
        buffers = [entry.tensor for entry in self.entries() if entry.state == "buffer"]
        metadata = self.metadata()
        parts = {**metadata["user"], "optimizer settings": metadata["groups"], "extra state": metadata["extra"]}
        parts |= {"buffers of modules": buffers, "waiting gradients": metadata["gradients"]}
        # A Watch sees only writes to the tensors that it holds. FSDP2 moves weights by itself, at its first forward.
        moments = [(e.name, e.state, e.tensor.data_ptr()) for e in self._entries if e.state != "weight"]
        parts["optimizer state"] = [repr(moments), metadata["scalars"]]
        parts["weights"] = [parameter.data_ptr() for parameter in self._whole]
        return {name: fingerprint(value) for name, value in parts.items()}

    def _load_buffer(self, name: str, place: Registered, tensors: Tensors) -> None:
        """Load a buffer in place, or replace it if it is None or has a different shape."""
        there, kept = place.get(), tensors.get((name, "buffer"))
        if there is None and kept is None:
            return
        kept = needed(tensors, name, "buffer")
        if name in self._ranges or (there is not None and there.shape == kept.shape):
            assert there is not None
            local_of(there).copy_(kept.reshape(local_of(there).shape))
        else:
            place.held[place.key] = kept.to(self._devices[0] if there is None else there.device, copy=True)


def tensors_in(objects: Iterable[Any]) -> Iterator[torch.Tensor]:
    """The local parts of the parameters and buffers among the arguments of protect(), and of bare tensors."""
    for one in objects:
        if isinstance(one, nn.Module):
            yield from map(local_of, chain(one.parameters(), one.buffers()))
        elif isinstance(one, torch.Tensor):
            yield local_of(one)


def _add_if_new(optimizer: torch.optim.Optimizer, group: dict[str, Any]) -> None:
    """add_param_group() for a restarted script, which may add a group that has already been restored."""
    given = [group["params"]] if isinstance(group["params"], torch.Tensor) else list(group["params"])
    there = {id(parameter) for one in optimizer.param_groups for parameter in one["params"]}
    if not all(id(one[1] if isinstance(one, tuple) else one) in there for one in given):
        type(optimizer).add_param_group(optimizer, {**group, "params": given})


def _check(name: str, tensor: torch.Tensor) -> None:
    """Raise ConfigError if this kind of tensor cannot be snapshotted."""
    part = local_of(tensor)
    if is_lazy(tensor) or part.is_meta:
        raise ConfigError(f"{name} is a lazy or meta tensor: materialize the model before protect()")
    if part.dtype not in DTYPES or part.layout != torch.strided or hasattr(part, "__tensor_flatten__"):
        raise ConfigError(f"cannot snapshot {name}: it is a {type(part).__name__} of {part.dtype}, {part.layout}")
