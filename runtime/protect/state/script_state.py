"""The StateOwner (state/owner.py) for the objects that a script passes to protect().

    modules      parameters and buffers, by the model's own names (param_names.py)         ┐
    optimizers   their state for those parameters (state/optimizer.py)                     ├─ entries()
    others       state_dict() of schedulers, scalers, samplers, averages, user objects     ── metadata(), with RNG state

The model counts as one layer, number 0, that every rank hosts, and a rank's part of a DTensor is a set of its elements.
Any number of ranks can therefore load what another number saved, unless they hold different parts of a model
(ckpt/model_parts.py). Tensors are registered once: entries() only checks that they are still the same objects, and
never calls state_dict() on modules or optimizers.

Invariant: between two optimizer steps, only entries marked `early` change. A parameter that no optimizer trains is
marked once it is seen to change (an average, a codebook, a manual update). So is any parameter that changed while it
was being copied (snapshot/mutation_check.py).
"""

import hashlib
import json
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any, Final, cast

import torch
from torch.utils.hooks import RemovableHandle

from holdfast.ckpt.memory import metadata as blob
from holdfast.ckpt.memory.history import Histories
from holdfast.ckpt.snapshot_metadata import SnapshotMetadata, script_origin
from holdfast.proto.errors import ConfigError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.planning.plan import Partition

from ... import registry
from ...base import torch_compat
from ...base.device import rng
from ...base.device.backend import Devices, numerics_identity
from ...base.device.placement import on_devices, with_devices
from ...base.objects.findings import Findings
from ...base.objects.protection import Protection
from ...base.recovery.restaged import NamedSettings
from ...base.recovery.roles import replicas_of
from ...base.repeat import launch
from ...base.repeat.setup import remember
from ...base.snapshot.mutation_check import Watch
from ...base.state.base_weights import with_digests, with_stored_digests
from ...base.state.dtensor import local_of, placement_of
from ...base.state.extra_state import extra_state_of, load_extra_state
from ...base.state.inspection import declared
from ...base.state.model_configs import is_config
from ...base.state.optimizer import is_frozen, local_optimizer
from ...base.state.owner import MODEL_STATES, Entry, Region, Tensors, needed
from ...base.state.plain_data import is_generator
from ...base.state.script import OPTIMIZER, InitialSettings, ScriptSetup
from ...base.state.subclasses import drop_derived, is_of_other_shard
from .adapters import FrameworkRecord, HookStates, Implicit, follows_role
from .changes import ParameterChanges, SetupChanges
from .forms.registry import state_forms
from .modes import Modes
from .module_attributes import ModuleAttributes
from .module_flags import Flags, WaitingGradients, probed
from .objects import ScriptObjects
from .param_names import Named, Registered, named
from .parameter_part import ParameterPart
from .parameters import Parameters
from .rank_generators import RankGenerators, role_of
from .replica_groups import Declared, declared_by_torch, replica_groups
from .stages import PIPELINE, SEPARATE, Pipeline
from .uneven_objects import UNEVEN

KEEPS_INITIAL_WEIGHTS: Final = "the resumed checkpoint lacks weights"
"""Remembered for later processes. They may have to resume from it too, so they must load the initial weights."""

MIRRORED_BYTES: Final = 3 << 20
"""Ranks that share a snapshot mirror their other tensors to other hosts. Above this size, parity costs less."""


def _digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]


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

    has_plain_weights = True
    """Whether no master copy or gathered copy would have to follow a change to the weights."""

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
        self.furthest_step = 0  # the highest step that earlier processes have committed
        self.metrics: tuple[int, dict[str, float]] = (0, {})  # a step, and the scores of its weights
        self.overwritten = False  # whether load() has touched the initial weights
        self._rank = rank
        self._world_size = world_size
        self._near = near
        self._devices = (device,) if isinstance(device, torch.device) else tuple(device)
        self.pipeline: Pipeline | None = objects.get(PIPELINE)
        self.separate_because: str = objects.get(SEPARATE, "")
        self.conflicts: list[str] = []
        """The entries of `run.memory` of which the stages of the loaded state had different values."""
        self.replicas_before = 0
        """The number of data-parallel replicas in the job of the loaded state."""
        self._uneven: dict[str, bool] = objects.get(UNEVEN, {})
        self._uneven_prefixes = tuple(f"{name}." for name, is_module in self._uneven.items() if is_module)
        configs = {name: value for name, value in objects.items() if is_config(value)}
        self.objects = found = ScriptObjects(
            {name: objects[name] for name in objects if name not in (PIPELINE, SEPARATE, UNEVEN, *configs)}
        )
        self._configs: dict[str, str] = {}
        self._first_topics = ""  # Those of a model with an adapter, with the digests of its base.
        if configs:
            from ...base.state.given_config import described

            self._configs = described(list(configs.values()), found.modules.values())
        settable = {
            n: one
            for n, one in found.others.items()
            if not found.is_implicit(n) or declared(one, "scheduler") is not None
        }
        self._initial = InitialSettings(self.param_groups, settable)
        self._record = self._initial.record()
        self._changes = ParameterChanges()
        self._early: set[str] = set()
        self._thawed = False
        self._separate = bool(self._uneven) and parity  # whether the replicas were seen to differ
        self._register()
        role = role_of(rank, world_size, self._named, self.pipeline)
        role = replace(role, is_declared=role.is_declared or not self.has_plain_weights)
        passed = {name: value for name, value in objects.items() if is_generator(value)}
        self.generators = RankGenerators(role, self._devices, passed)
        self._frozen = [p for wrapper in self.replicated for p in wrapper.parameters() if not p.requires_grad]
        found.others = {**found.extras, "DDP hooks": HookStates(self.replicated), **found.others}
        for form in state_forms():
            found.others.update(form.global_state(self._named.modules))
        self.others = found.others  # the objects with state_dict(), by name
        self.outside = registry.search(self.objects.modules) or Findings()
        self.gradients = WaitingGradients(list(self.objects.optimizers.values()))
        self._flags = [Flags(self._named.modules, "training"), Flags(self._found.by_name.values(), "requires_grad")]
        # DDP skips the buffer broadcast after a no-grad forward, such as a validation before the loop.
        self._flags.append(Flags(self.replicated, "require_forward_param_sync"))
        self.modes = Modes(self._named)
        self._attributes = ModuleAttributes(self._named, objects.values(), found)
        self.others.update(self._attributes.states)
        self._first_groups = self.objects.group_counts()
        self._loaded: SetupChanges | None = None
        self._extra_histories = Histories()
        self._growth_bytes = sum(one.growth_bytes() for one in self.others.values() if isinstance(one, Implicit))
        if self.objects.check_others() + self._growth_bytes > MIRRORED_BYTES and parity:
            self.keep_separately()
        blob.encode(self.metadata(), is_tensor=lambda each: isinstance(each, torch.Tensor))

    def keep(self, name: str, value: Any) -> None:
        """Add an object with state_dict() and load_state_dict(), before the first snapshot or restore."""
        self.others[name] = value

    # ---- registering --------------------------------------------------------------------------------

    def _register(self) -> None:
        """Find the parameters and the optimizers that train them, and list their entries."""
        self._named = self._find()
        self.replicated = self._named.replicated  # the DDP wrappers among the modules
        self._found = Parameters(self.objects, self._named, self.pipeline.shards if self.pipeline else {})
        self.untrained = self._found.untrained
        self._changes.moving |= self._found.rescaled
        self.groups = replica_groups(self._declared_replicas())
        self._settle()
        self._list()

    def _find(self) -> Named:
        if self._uneven_prefixes:  # Another rank has several modules, even if this one does not.
            return named(self.objects.modules, {label: {"": label} for label in self.objects.modules})
        return named(self.objects.modules, self.pipeline.renames if self.pipeline else None)

    def _declared_replicas(self) -> Iterable[Declared]:
        return declared_by_torch(self._found, self.replicated)

    @property
    def has_replicated_optimizers(self) -> bool:
        """Whether replicas with equal weights and gradients have equal optimizer state."""
        return self.objects.only_torch_optimizers and not self._found.elsewhere

    @property
    def has_equal_replicas(self) -> bool:
        """Whether no hook, optimizer or update outside one is known that could make the replicas differ."""
        is_plain = self.objects.only_torch_optimizers and not self._found.has_comm_hooks()
        return is_plain and not (self._changes.moving or self._thawed)

    def _settle(self) -> None:
        """Recompute the ranks with identical state, the plan digest and the origin."""
        differ = self._changes.moving or self._thawed or self._separate
        # The state of torch's own optimizers depends only on the weights and gradients.
        self.may_differ = bool(differ) or not self.objects.only_torch_optimizers or not self._found.are_all_reduced()
        """Whether only a comparison can show that the replicas are equal."""
        is_unique = self._thawed or self._found.elsewhere or self._uneven_prefixes
        alike = (self._rank,) if is_unique else self._found.replicas(self._rank)
        self._replicas = tuple(rank for rank in alike if self._near is None or rank in self._near)
        self._peers = (self._rank,) if self._named.buffers or self.may_differ else self._replicas
        self.may_differ &= len(self._replicas) > 1
        self._changes.reset(self.untrained)
        layout = [(name, tuple(p.shape), str(p.dtype), *placement_of(p)) for name, p in self._found.by_name.items()]
        self._sharding = _digest([one[3:] for one in layout])
        sizes = {name: len(ranks) for name, ranks in self._found.groups.items()}
        everywhere = {name for name, size in sizes.items() if size == self._world_size}
        self.common_digest = _digest([one for one in layout if one[0] in everywhere])  # All ranks must agree on it.
        self._even_digest = _digest([one for one in layout if not str(one[0]).startswith(self._uneven_prefixes)])
        self._paths = ["\n".join(self._named.paths), "\n".join(self._found.by_name)]
        stages = () if self.pipeline is None else (self.pipeline.place.layout,)
        part = self._found.part(self._rank, everywhere, _digest((self._world_size, layout, sizes, *stages)))
        self._part = json.dumps(asdict(part))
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

    # ---- capture ------------------------------------------------------------------------------------

    rounding = ""
    """Why the steps after a restore differ in their last bits, although the state is exact; empty if they do not."""
    partition = 0
    """The partition number. It changes when the job restarts with a different number of ranks."""

    def keepers(self, before: Partition) -> tuple[int, ...]:
        """See StateOwner."""
        return self._peers if before.number == self.partition else before.stages[0].ranks

    def peers(self) -> tuple[int, ...]:
        """Return the ranks that have the same tensors, including this one."""
        return self._peers

    def replicas(self) -> tuple[int, ...]:
        """See StateOwner."""
        return self._replicas

    def entries(self) -> list[Entry]:
        """Return every tensor of the state, in a fixed order."""
        if not self._found.are_current():
            self._register()
        elif not self._list_is_current():
            self._list()
        self._look()
        return self.listed + self.buffers()

    def buffers(self) -> list[Entry]:
        """Return the entries of the modules' buffers."""
        return [
            self._found.entry(name, "buffer", buffer, early=True)
            for name, place in self._named.buffers.items()
            if (buffer := place.get()) is not None
        ]

    def averages(self) -> set[str]:
        """Return the parameters that no optimizer updates, and that have changed only after an update so far."""
        return self._changes.moving - self._early - self._found.rescaled

    @property
    def optimizers(self) -> list[torch.optim.Optimizer]:
        """The optimizers, without their wrappers."""
        return list(self.objects.optimizers.values())

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The parameter groups of all optimizers."""
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    def updated_parts(self) -> dict[str, ParameterPart]:
        """For each trained parameter, the tensor that its optimizer updates on this rank."""
        trained = {name: p for kept in self._found.optimizer_states for name, p in kept.trained.items()}
        return {name: ParameterPart(p, local_of(p).detach(), master=p) for name, p in trained.items()}

    def keep_separately(self) -> None:
        """Stop sharing snapshots with replicas: they differ, as in local SGD, or have too much state of their own."""
        if not self._separate:
            self._separate = True
            self._settle()

    def _list_is_current(self) -> bool:
        """Whether the cached entries still match the live tensors."""
        unchanged = [kept.unchanged() for kept in self._found.optimizer_states]
        return all(unchanged) and self._signature == self._found.signature()

    def _list(self) -> None:
        self._signature = self._found.signature()
        self._watch: Watch | None = None
        keeps = {name: kept for kept in self._found.optimizer_states for name in kept.trained}
        self.listed: list[Entry] = []
        """The weights and optimizer state as of the last entries(): the same list while they are the same tensors."""
        for name, parameter in self._found.by_name.items():
            for suffix, part in self._found.parts(parameter).items():
                weight = self._found.entry(name + suffix, "weight", part.detach(), early=name in self._changes.moving)
                self.listed.append(replace(weight, frozen=is_frozen(parameter) and not weight.early))
            if name in keeps:
                self.listed += keeps[name].entries(name)
        self.listed = [replace(entry, early=True) if entry.name in self._early else entry for entry in self.listed]

    def watch(self) -> Watch:
        """Watch the entries that must not change before the next optimizer step. Call after entries()."""
        if self._watch is None:
            self._watch = Watch(self.step, [(one.name, self.watched(one)) for one in self.listed if not one.early])
        else:
            self._watch = self._watch.again(self.step)
        return self._watch

    def watch_modes(self) -> Callable[[], set[str]]:
        """Return a function that names the weights which train() may have written since, uncounted (any thread).

        It omits those that the commit has cloned, or no snapshot that precedes a validation would ever be kept.
        """
        before = self.modes.outline()
        listed = self.listed

        def switched() -> set[str]:
            if self.modes.outline() == before:
                return set()
            weights = set(map(id, self.modes.weights()))
            names = {name for name, weight in self._found.by_name.items() if id(weight) in weights}
            return names - {entry.name for entry in listed if entry.state == "weight" and entry.early}

        return switched

    def watched(self, entry: Entry) -> torch.Tensor:
        """Return the tensor whose version counts the writes to an entry."""
        return self._found.by_name.get(entry.name, entry.tensor) if entry.state == "weight" else entry.tensor

    def reshard(self) -> None:
        """Put FSDP1's shards back after a forward pass without a backward pass. All ranks must call this alike."""
        for wrapper in self._named.flattened:
            torch_compat.reshard_fsdp1(wrapper)

    def note_update(self) -> None:
        """Record that all optimizers have stepped without calling their hooks."""
        for optimizer in self.optimizers:
            self.gradients.note_update(optimizer)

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
        if self._changes.found_more():
            self._settle()
            self._list()

    def future_entries(self, *, at_most: bool = False) -> list[Entry]:
        """Predict the optimizer state after the first step. `at_most` adds gradients that may accumulate."""
        piled = [
            self._found.entry(name, "gradient", p) for name, p in self.untrained.items() if at_most and p.requires_grad
        ]
        if at_most and self._growth_bytes and self.listed and len(self._peers) == 1:
            room = torch.empty((), dtype=torch.uint8).expand(self._growth_bytes)
            piled.append(Entry(self.listed[0].name, "growth of other state", room))
        return [
            *piled,
            *(entry for kept in self._found.optimizer_states for entry in kept.future_entries(at_most=at_most)),
        ]

    def region(self, name: str, state: str, shape: tuple[int, ...]) -> Region:
        """Return the local elements, or None for the full tensor."""
        if name in self._found.elsewhere and state not in MODEL_STATES:
            return 0, 0
        if name in self._found.by_name and is_of_other_shard(state, self._found.by_name[name]):
            return 0, 0
        shard = self._found.shards.get(name)
        return shard.region if shard is not None and shard.whole == shape else None

    def begin_training(self) -> None:
        """Call if no state was restored, once the weights are initialized."""
        self._first_topics = with_digests(self._model_topics(), self.entries())

    def _model_topics(self) -> str:
        return (self._configs or self._named.configs).get("model_topics", "")

    def metadata(self) -> SnapshotMetadata:
        """Return all state that is not an entry."""
        configs = self._configs or self._named.current_configs()
        metadata: dict[str, Any] = {
            "signature": self.plan_digest.hex(),
            "origin": self._origin(generation=self.born, resized=bool(self.partition)),
            **self._varying(self._found.group_names(), self._flags[1].capture()),
            "scalars": {
                name: values for kept in self._found.optimizer_states for name, values in kept.scalars().items()
            },
            "report": None,
            "scaler": {},
            "gradients": self.gradients.capture(self._found.optimizer_states, self.untrained),
            "graded": self.gradients.present(self._found.by_name),
            "grown": counts if (counts := self.objects.group_counts()) != self._first_groups else [],
            "config": configs["config"],
            "early": sorted(self._early),
            "separate": self._separate,
        }
        metadata["origin"]["settings"] = self._record
        metadata["origin"]["role"] = self.generators.record()
        metadata["origin"].update(launch.origin())
        if self.furthest_step > self.step:
            metadata["origin"]["undone"] = self.furthest_step
        if topics := self._first_topics or configs.get("model_topics"):
            metadata["model_topics"] = topics
        if self._found.shards:
            metadata["sharding"] = self._sharding
        if self._part:
            metadata["part"] = self._part
        if self._uneven:
            metadata["uneven"] = {"names": list(self._uneven), "layout": self._even_digest}
        if self.pipeline is not None or self._uneven or len(self.objects.modules) > 1:
            metadata["paths"] = self._paths
        if self.pipeline is not None:
            metadata["pipeline"] = json.dumps(asdict(self.pipeline.place))
            metadata["by_role"] = [name for name, other in self.others.items() if follows_role(other)]
        return with_devices(cast("SnapshotMetadata", metadata), self._devices)

    def _varying(self, names: Sequence[Any], trainable: str, *, is_predicted: bool = False) -> dict[str, Any]:
        states = self._found.optimizer_states
        settings = [kept.settings(number) for kept in states for number in range(len(kept.optimizer.param_groups))]
        metadata: dict[str, Any] = {
            "step": self.step,
            "user": self.objects.state_dicts(is_predicted=is_predicted),
            "extra": self._extra_histories.condensed(self.extra_states()),
            "groups": [{**group, "names": named} for group, named in zip(settings, names, strict=True)],
            "rng": rng.capture(self._devices),
            "outside": self.outside.stored(),
            "flags": [self._flags[0].capture(), trainable, self._flags[2].capture()],
            "modes": self.modes.capture(),
        }
        if self.groups:
            metadata["replica_groups"] = [group.name for group in self.groups]
            metadata["shared"] = len(self._peers) > 1
        if self.metrics[0] == self.step and self.metrics[1]:
            metadata["metrics"] = self.metrics[1]
        for record in [other for other in self.others.values() if isinstance(other, FrameworkRecord)]:
            metadata["framework"] = {**record.values, "modules": len(self.objects.modules)}
        return metadata

    # ---- steps that repeat an earlier one (routine.py) ------------------------------------------------

    is_predictable = True

    def varying_metadata(self, names: Sequence[Any], trainable: str) -> dict[str, Any]:
        """The part of metadata() that any step may change, given the groups' names and the flags of the parameters."""
        metadata = self._varying(names, trainable, is_predicted=True)
        return dict(with_devices(cast("SnapshotMetadata", metadata), self._devices))

    def outline(self) -> object:
        """A value that changes with the stepped optimizers, their sizes, the buffers, the plan and the fingerprint."""
        sizes = [len(optimizer.state) for optimizer in self.optimizers], self.objects.group_sizes()
        unset = [place.get() is None for place in self._named.buffers.values()]
        return self.gradients.stepped(), sizes, self.plan_digest, self._separate, unset, launch.training()

    def probe(self, turn: int, metadata: Mapping[str, Any]) -> bool:
        """Whether a few parameters and attributes, chosen by `turn`, are as they were when `metadata` was captured."""
        addresses, trainable = self._signature
        some = probed(len(trainable), turn)
        return (
            self._found.signature(some) == (addresses[some], trainable[some])
            and self.gradients.are_as(metadata["graded"], self._found.ordered, some)
            and all(other.is_as_predicted(turn) for other in self.objects.implicit())
        )

    def matches(self, listed: list[Entry]) -> bool:
        """Whether these are still all entries apart from buffers (any thread)."""
        found = self._found
        is_listed = listed is self.listed and all(kept.unchanged(update=False) for kept in found.optimizer_states)
        is_placed = found.are_current() and found.signature() == self._signature
        return is_listed and is_placed

    # ---- restore ------------------------------------------------------------------------------------

    def setup(self, *, initialized: bool = True) -> ScriptSetup:
        """Describe the script for a restore from disk. Unless `initialized`, holdfast.build() has skipped weights."""
        unset = [name for name, place in self._named.buffers.items() if place.get() is None]
        found = list(filter(self.objects.is_implicit, self.others))
        groups = {name: len(optimizer.param_groups) for name, optimizer in self.objects.optimizers.items()}
        is_complete = len(groups) == len(self.optimizers)  # An engine's optimizer is not among the objects.

        def initial_weight(entry: Entry) -> torch.Tensor | None:
            if not kept:
                remember(KEEPS_INITIAL_WEIGHTS, True, at_once=True)
            kept.append(entry.name)
            return entry.tensor if initialized else None

        kept: list[str] = []
        return ScriptSetup(
            self._initial,
            self.others,
            initial_weight,
            unset,
            found,
            modules=self.objects.modules,
            split_tensors=self.pipeline.tensors if self.pipeline else (),
            other_objects=self.pipeline.labels if self.pipeline else (),
            optimizers=groups if is_complete else {OPTIMIZER: 0},
        )

    def forget(self) -> None:
        """Mark the state as invalid, because it may mix two steps."""
        self.step = NO_STEP

    def load(self, step: int, tensors: Tensors, metadata: SnapshotMetadata) -> None:  # noqa: C901
        """Load the state after `step`: parameters and settings in place, then schedulers and the other objects."""
        self.forget()
        self.overwritten = True
        self.gradients.has_uncommitted_update = False
        metadata = on_devices(metadata, self._devices)
        restaged = metadata.get("restaged")
        self.replicas_before = replicas_of(metadata)
        self.conflicts = restaged.conflicts if restaged else []
        if restaged or metadata.get("paths", self._paths) != self._paths:  # It comes from a rank with other modules.
            settings = restaged.settings if restaged else NamedSettings.of(metadata)
            modules = list(zip(self._named.paths, self._named.modules, strict=True))
            metadata |= cast("SnapshotMetadata", settings.by_position(modules, list(self._found.by_name)))
            metadata["user"] = metadata["user"] | self._attributes.own_part(settings.found)
        launch.restored(metadata["origin"])
        self._first_topics = with_stored_digests(self._model_topics(), metadata.get("model_topics", ""))
        self._initial.restored = metadata["origin"]
        for record in [other for other in self.others.values() if isinstance(other, FrameworkRecord)]:
            record.stored_facts = json.loads(metadata.get("framework", {}).get("facts", "{}"))
        if counts := metadata.get("grown"):
            self.objects.add_groups(self._found.by_name, counts, metadata["groups"])
            self._register()
        self.modes.restore(metadata)
        self._load_masters(tensors, metadata)
        with torch.no_grad():
            for name, parameter in self._found.by_name.items():
                for suffix, part in self._found.parts(parameter).items():
                    part.copy_(needed(tensors, name + suffix, "weight").reshape(part.shape))
                drop_derived(parameter)
            for name, place in self._named.buffers.items():
                self._load_buffer(name, place, tensors)
            groups = metadata["groups"]
            for kept in self._found.optimizer_states:
                count = len(kept.optimizer.param_groups)
                kept.load(tensors, metadata["scalars"], groups[:count])
                groups = groups[count:]
            self.gradients.restore(metadata.get("gradients", {}), metadata.get("graded", ""), self._found.by_name)
        for flags, text in zip(self._flags, metadata.get("flags", []), strict=False):  # older checkpoints have none
            flags.restore(text)
        self._attributes.load_numbers(metadata.get("attributes", {}))
        self.outside.load(metadata.get("outside", ()))
        self.metrics = (step, metadata.get("metrics", {}))
        extra = self._extra_histories.restored(metadata["extra"])
        for name in self._named.with_extra_state.keys() & extra.keys():
            load_extra_state(self._named.with_extra_state[name], extra[name])
        metadata = self.generators.loading(metadata)
        for name, value in self.others.items():
            if name not in metadata["user"] and isinstance(value, Implicit):
                continue
            if name not in metadata["user"]:
                raise ConfigError(f"the snapshot has no state for {name}: it was not protected when it was taken")
            if restaged and isinstance(value, Implicit) and not value.fits_other_stages():
                continue
            # Loading an object twice would detach the parts that the script has taken from it in between.
            if self._loaded is None or self._loaded.include(name, self.objects.state_of(name)):
                self.objects.load(name, metadata["user"][name])
                self.generators.reseed(name)
        rng.restore(metadata["rng"], self._devices)
        self._changes.reset(self.untrained)
        if early := metadata.get("early"):
            self.copy_early(early)
        if metadata.get("separate"):
            self.keep_separately()
        self.step = step
        self.born = metadata["origin"]["generation"]
        self.furthest_step = max(self.furthest_step, metadata["origin"].get("undone", 0))

    def _load_masters(self, tensors: Tensors, metadata: SnapshotMetadata) -> None:
        """Load the parameters that an engine keeps in a form of its own."""

    def set_attributes(self) -> list[str]:
        """See ModuleAttributes.finish()."""
        return self._attributes.finish()

    def protection(self, protection: Protection) -> Protection:
        """Add the state that snapshots include to a loop's description of itself."""
        implicit = self.objects.implicit()
        objects = [thing for thing in (*protection.objects, *self.others.values()) if not isinstance(thing, Implicit)]
        protection = replace(protection, entries=self.entries(), objects=objects, attributes=self.modes.restored())
        for other in implicit:
            protection = other.extend(protection)
        return protection

    def extra_states(self) -> dict[str, Any]:
        """Return get_extra_state() of each module that defines it, by name."""
        return {name: extra_state_of(module) for name, module in self._named.with_extra_state.items()}

    def mark(self) -> None:
        """Remember what was loaded, for changed()."""
        own = [(entry.name, self.watched(entry)) for entry in self.entries()]
        self._loaded = SetupChanges(self, Watch(0, own), self._flags, lambda: self._found.unsharded, self.modes)

    def changed(self) -> list[str]:
        """Return the names of the tensors and objects that changed since mark(). Flags are reset immediately."""
        self.reshard()
        return [] if self._loaded is None else self._loaded.names()

    def unmark(self) -> None:
        """Forget the mark, because the loop is resuming."""
        self._loaded = None
        for optimizer in self.objects.optimizers.values():
            vars(optimizer).pop("add_param_group", None)

    def _load_buffer(self, name: str, place: Registered, tensors: Tensors) -> None:
        """Load a buffer in place, or replace it if it is None or has a different shape."""
        there, kept = place.get(), tensors.get((name, "buffer"))
        if there is None and kept is None:
            return
        kept = needed(tensors, name, "buffer")
        if name in self._found.shards or (there is not None and there.shape == kept.shape):
            assert there is not None
            local_of(there).copy_(kept.reshape(local_of(there).shape))
        else:
            place.held[place.key] = kept.to(self._devices[0] if there is None else there.device, copy=True)
