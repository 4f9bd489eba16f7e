"""A rank's training state: its layers, parameters, optimizer and scheduler, as named tensors.

A layer function runs with the RNG seeded from (seed, layer index), so a rank can build only its own layers and get the
same weights as in any other layout. Optimizer state is read and written per parameter, so it can move with its layer.
"""

import hashlib
import math
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from copy import deepcopy
from dataclasses import dataclass, replace
from typing import Any, Final

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from holdfast.ckpt.memory.history import Histories
from holdfast.ckpt.memory.metadata import Constant
from holdfast.ckpt.snapshot_metadata import MASTER
from holdfast.ckpt.universal.model_names import unwrapped
from holdfast.proto.errors import ConfigError, is_device_error
from holdfast.proto.planning.plan import Plan

from ...base.compat.features import WRAPPERS
from ...base.compat.torch_table import TORCH
from ...base.device import rng
from ...base.requirements import torch_classes_in
from ...base.snapshot.deferred import Listing
from ...base.state.inspection import attributes_of
from ...base.state.optimizer import OptimizerState
from ...base.state.optimizer_wrappers import Counters, state_of
from ...base.state.owner import MODEL_STATES, Entry, Region, Tensors, is_selection, needed, view_of
from ...base.state.script import SCHEDULER, InitialSettings
from ...base.state.skip_init import unfilled
from ..parallel.collectives import InPass
from ..parallel.grad_buckets import sum_dtype
from ..parallel.optimizer_trial import created_state
from ..parallel.owners import Division, Owners, divisions_of
from ..parallel.zero1 import Shards, make_shards
from ..parallel.zero1_check import prove
from ..parameters.inventory import Inventory, are_same, values_of
from ..parameters.optimizer_views import with_parameters
from ..parameters.placeholders import is_absent, stand_in, with_data
from ..parameters.registered import missing_from, persistent_buffers
from ..parameters.slicing import slicing_of
from . import masters
from .attributes import declares_state, extra_state_of, has_extra_state, load_extra_state, real_module
from .optimizers import MakeOptimizer, Names, make_optimizer, make_scheduler, members_of, parameters_of

_COUNTED_FOR: Final = "parameters"
LayerSpec = nn.Module | Callable[[], nn.Module]
Key = tuple[int, str]
"""Identifies a parameter by its layer and its path in that layer's module."""
OUTSIDE: Final = "/"
"""See name_in_block()."""


def build_layer(layer: LayerSpec, index: int, seed: int, device: torch.device, *, filled: bool = True) -> nn.Module:
    """Return a layer's module on `device`. A layer function runs with the RNG seeded from (seed, index).

    If `filled` is false, the parameters may be uninitialised.
    """
    made = layer if isinstance(layer, nn.Module) else make_layer(layer, index, seed, device, filled=filled)
    return made.to(device)


def make_layer(
    layer: Callable[[], nn.Module], index: int, seed: int, device: torch.device, *, filled: bool = True
) -> nn.Module:
    """Call a layer function, without moving the result to `device`. Raises ConfigError."""
    with rng.seeded(device, rng.key(seed, 0x1A7E5, index)):
        try:
            module = layer() if filled else unfilled(layer, device)
        except (RuntimeError, ValueError, TypeError) as error:
            if is_device_error(error):
                raise
            raise ConfigError(f"layer {index} cannot be built: {one_line(error)}") from error
    if module is None and not filled:
        return make_layer(layer, index, seed, device)
    if not isinstance(module, nn.Module):
        raise ConfigError(f"layer {index} is neither a module nor a function that returns one", got=type(module))
    return module


def check_layers(layers: Sequence[Any]) -> list[LayerSpec]:
    """Return the user's layers as a list. Raises ConfigError for the first item that is not a valid layer."""
    if not isinstance(layers, Iterable):
        raise ConfigError(f"layers must be a list of modules, or of functions that return one; got {type(layers)}")
    listed = list(layers)
    for index, layer in enumerate(listed):
        if not isinstance(layer, nn.Module) and not callable(layer):
            raise ConfigError(
                f"layers[{index}] is a {type(layer).__qualname__}; pass nn.Modules or functions that return one"
            )
    return listed


def resting(layers: Sequence[LayerSpec], modules: Mapping[int, nn.Module]) -> list[nn.Module]:
    """Return the submodules that the script put in evaluation mode on purpose, such as a frozen batch norm or layer.

    A freshly loaded model is entirely in evaluation mode, which is not treated as intentional. All of its layers are
    then switched to training mode, including those of other ranks, so that the result is the same if one of them
    migrates here.
    """
    loaded = [layer for layer in layers if isinstance(layer, nn.Module) and not layer.training]
    if len(loaded) == len(layers):
        for layer in (*loaded, *modules.values()):
            layer.train()
    found: list[nn.Module] = []
    for module in modules.values():
        parameters = list(module.parameters())
        frozen = bool(parameters) and not any(parameter.requires_grad for parameter in parameters)
        if module.training or frozen:
            found += [part for part in module.modules() if not part.training]
    return found


@dataclass(frozen=True, slots=True)
class Lists:
    """What a step without a snapshot reuses from the one before it."""

    moments: list[torch.Tensor]
    """All of the optimizer's state."""
    listing: Listing
    names: list[Constant]
    """Those of each parameter group."""


class ModelState:
    """All state of a rank that a training step changes, addressed by name."""

    def __init__(
        self,
        modules: Mapping[int, nn.Module],
        optimizer: MakeOptimizer,
        scheduler: Callable[[torch.optim.Optimizer], Any] | None,
        user: Mapping[str, Any],
        same: Mapping[Key, Key] | None = None,
        *,
        master_weights: bool = False,
        gradient_dtype: torch.dtype | None = None,
        model_weights: Iterable[nn.Parameter] = (),
        other_stages: Callable[[], Names] = dict,
    ) -> None:
        """`same` maps a tied parameter to the local one whose memory it shares. Only the latter is optimised.

        `model_weights` are those of the script's entire model. For `other_stages`, see make_optimizer().
        """
        self._master_weights = master_weights
        self.modules = dict(sorted(modules.items()))
        for layer, module in self.modules.items():
            _check_trainable(layer, module)
        TORCH.require(WRAPPERS, torch_classes_in(modules.values()))
        self._own = {
            f"{layer}.{path}": part
            for layer, module in self.modules.items()
            for path, part in module.named_modules()
            if has_extra_state(part)
        }
        self._inventory: Inventory | None = None
        self._lists: Lists | None = None
        self._index_weights(gradient_dtype)
        self._start_undivided(model_weights)
        self._tied = dict(same or {})
        self.filled = False
        """Whether the weights were loaded, or set by start_weight()."""
        self.by_layer: dict[int, list[nn.Parameter]] = {
            layer: [p for (u, _), p in self.parameters.items() if u == layer] for layer in self.modules
        }
        self.by_design: dict[str, bool] = {}
        """The tensors of all ranks that were not finite when training started (guard/finite.py)."""
        self.shards: Shards | None = None
        self.counters: Callable[[], Mapping[str, torch.Tensor]] = dict
        """Returns the tensors that a step sums over the replicas, which need not be persistent buffers."""
        # The optimizer updates the first of the parameters that share memory, and only this rank's ZeRO-1 shards.
        self._same = {key: first for key, first in (same or {}).items() if key in self.parameters}
        self.shared = {f"{key[0]}.{key[1]}": f"{first[0]}.{first[1]}" for key, first in (same or {}).items()}
        """The name of a tied weight, trained or frozen -> the name of the local one whose memory it shares."""
        self.trained = {key: self.parameters[self._same.get(key, key)] for key in self.parameters}
        with self.complete_shapes():
            self.optimizer = self._make_optimizer(optimizer, other_stages) if self.trained else None
            self.scheduler = make_scheduler(scheduler, self.optimizer)
        self._kept = self._optimizer_state()
        self._created: dict[nn.Parameter, dict[str, Any]] = {}
        """The parameters that have had optimizer state from the start, each with its values other than tensors."""
        self._counters = Counters(members_of(self.optimizer))
        self._counter_histories = Histories()
        self.left_behind: list[str] = []
        """What the last load could not move to this layout."""
        self.histories: defaultdict[str, Histories] = defaultdict(Histories)
        self.user = dict(user)
        for name, value in self.user.items():
            if not (hasattr(value, "state_dict") and hasattr(value, "load_state_dict")):
                raise ConfigError(
                    f"state[{name!r}] has no state_dict and load_state_dict", got=type(value).__qualname__
                )
        objects = self.user if self.scheduler is None else {**self.user, SCHEDULER: self.scheduler}
        self.initial = InitialSettings(self.optimizer.param_groups if self.optimizer is not None else (), objects)

    def _start_undivided(self, model_weights: Iterable[nn.Parameter]) -> None:
        self.elementwise: frozenset[str] = frozenset()
        """The optimizer states that are divided like their parameters, unless those have an owner."""
        self._divisible: dict[str, nn.Parameter] = {}
        self._late: defaultdict[nn.Parameter, set[str]] = defaultdict(set)
        """For each of the `_divisible` parts, its element-wise states that the optimizer's trial did not create."""
        self.divisions: dict[Key, Division] = {}
        self.owners = Owners(0, {}, {}, None)
        self._is_owner: dict[str, bool] = {}
        self._owned_elsewhere: dict[nn.Parameter, None] = {}
        self.originals: dict[nn.Parameter, nn.Parameter] = {}
        """A shard in the optimizer -> the script's parameter."""
        self.elsewhere = {*model_weights} - {*self.weights.values()}
        """The model's weights that only other stages have."""
        self.hooks_checked = False
        """Whether step hooks have used those without harm (trainer/step_hooks.py)."""
        self._unsliced = {
            weight: stand_in(slicing.whole, weight.dtype, weight.device)
            for weight in (*self.weights.values(), *self.elsewhere)
            if (slicing := slicing_of(weight)) and slicing.count < slicing.slices
        }

    def complete_shapes(self) -> AbstractContextManager[None]:
        """Make sliced weights placeholders of their complete shapes, for the script's functions."""
        return with_data(self._unsliced, absent=True)

    def _make_optimizer(self, make: MakeOptimizer, other_stages: Callable[[], Names]) -> torch.optim.Optimizer:
        names: dict[nn.Parameter, str] = {}
        for (layer, name), parameter in self.trained.items():
            names.setdefault(parameter, name_for_script(layer, self.modules[layer], name))
        try:
            with masters.in_float32(
                names if self._master_weights else ()
            ):  # some optimizers create their state at once
                optimizer = make_optimizer(make, names, other_stages)
        except (RuntimeError, ValueError, TypeError) as error:
            if is_device_error(error):
                raise
            raise ConfigError(f"the optimizer cannot be created: {one_line(error)}") from error
        for parameter in filter(is_absent, names):
            if any(
                torch.is_tensor(kept) and kept.isnan().any() for kept in optimizer.state.get(parameter, {}).values()
            ):
                raise ConfigError(
                    f"the optimizer copies {names[parameter]} when it is created, but a divided weight has no values "
                    "yet: create that state in the first step(), or train without zero=3 and tensor_parallel"
                )
        return optimizer

    def _index_weights(self, gradient_dtype: torch.dtype | None) -> None:
        self.weights: dict[Key, nn.Parameter] = {
            (layer, name): weight
            for layer, module in self.modules.items()
            for name, weight in module.named_parameters()
        }
        self.parameters = {key: weight for key, weight in self.weights.items() if weight.requires_grad}
        self.gradient_like = {
            key: one if gradient_dtype is None else stand_in(one.shape, sum_dtype(one, gradient_dtype), one.device)
            for key, one in self.parameters.items()
        }
        """Tensors with the shape and dtype of each summed gradient."""
        self._slicings = {f"{u}.{name}": cut for (u, name), one in self.weights.items() if (cut := slicing_of(one))}
        self._shapes = {f"{layer}.{name}": tuple(one.shape) for (layer, name), one in self.weights.items()}
        self._shapes |= {name: slicing.whole for name, slicing in self._slicings.items()}

    def shard(self, plan: Plan, rank: int, *, proven: bool, stage: int = 1, frozen: bool = False) -> None:
        """Shard the state over the replicas of each layer, unless the ZeRO `stage` is 0, and prepare for slices.

        `proven` means that this rank's previous process already tested the optimizer. Raises ConfigError if sharding
        would change its results. For `frozen`, see make_shards().
        """
        self.drop_lists()
        self.shards = make_shards(plan, rank, self.weights, self._tied, stage, frozen=frozen) if stage else None
        distinct = {key: weight for key, weight in self.weights.items() if key not in self._tied}
        self.divisions = divisions_of(distinct, self.shards, rank)
        if self.optimizer is None or (self.shards is None and not self._slicings):
            return
        verdicts = [prove(member, again=proven, masters=self._master_weights) for member in members_of(self.optimizer)]
        self.elementwise = frozenset([MASTER] * self._master_weights).union(*(found.elementwise for found in verdicts))
        indivisible = {parameter for found in verdicts for parameter in found.indivisible}
        owned = {key: division for key, division in self.divisions.items() if self.weights[key] in indivisible}
        self.owners = Owners(rank, self.weights, owned, self.shards)
        here = self.owners.here
        self._is_owner = {f"{layer}.{name}": here[p] for (layer, name), p in self.trained.items() if p in here}
        self._owned_elsewhere = dict.fromkeys(parameter for parameter in here if not here[parameter])
        self._drop_others_state()
        divisible = {key: parameter for key, parameter in self.trained.items() if parameter not in here}
        for parameter in divisible.values():
            if slicing := slicing_of(parameter):
                kept = self.optimizer.state.get(parameter, {})
                kept.update({name: slicing.take(kept[name]).clone() for name in self.elementwise & kept.keys()})
        if self.shards is not None:
            self.trained |= self.shards.take_over(self.optimizer, divisible, self.elementwise)
            self.originals = {self.trained[key]: parameter for key, parameter in divisible.items()}
        updated = {*parameters_of(self.optimizer)}
        parts = {key: self.trained[key] for key in divisible if self.first(key) in self.divisions}
        self._divisible = {f"{layer}.{name}": part for (layer, name), part in parts.items() if part in updated}
        self._kept = self._optimizer_state()

    def divided_states(self, name: str) -> frozenset[str]:
        """Return the optimizer states that are divided like this parameter, unless it has an owner."""
        late = self._late.get(self._divisible[name]) if name in self._divisible else None
        return self.elementwise | late if late else self.elementwise

    def note_state(self, name: str, state: str, shape: Sequence[int]) -> None:
        """Divide a parameter's optimizer state from now on, if its complete `shape` is the parameter's."""
        is_state = name in self._divisible and state not in MODEL_STATES
        if is_state and tuple(shape) == self._shapes[name] and math.prod(shape) > 1:
            self._late[self._divisible[name]].add(state)

    @contextmanager
    def _noting_new_states(self) -> Iterator[None]:
        """An optimizer may create a state only after many steps, as Lookahead does with its slow weights."""
        table: Mapping[Any, Any] = self.optimizer.state if self.optimizer is not None else {}
        before = {name: {*table.get(part, ())} for name, part in self._divisible.items()}
        yield
        fitting: defaultdict[str, dict[str, bool]] = defaultdict(dict)
        for name, part in self._divisible.items():
            kept = table.get(part, {})
            for state in kept.keys() - before[name] - self.elementwise:
                fitting[state][name] = torch.is_tensor(kept[state]) and kept[state].shape == part.shape
        for state, fits in fitting.items():
            for name in fits if all(fits.values()) else ():
                self.note_state(name, state, self._shapes[name])

    def _drop_others_state(self) -> None:
        assert self.optimizer is not None
        for parameter in self._owned_elsewhere:
            self.optimizer.state.pop(parameter, None)

    def first(self, key: Key) -> Key:
        """Return the local place of a weight that has its memory."""
        return self._tied.get(key, key)

    def holder(self, key: Key) -> nn.Parameter:
        """Return the Parameter that has this rank's part of a weight during an update."""
        if key in self.trained:
            return self.trained[key]
        weight = self.weights[key]
        return self.shards.own[key] if self.shards is not None and is_absent(weight) else weight

    def _optimizer_state(self) -> OptimizerState | None:
        if self.optimizer is None:
            return None
        return OptimizerState(self.optimizer, {f"{u}.{name}": p for (u, name), p in self.trained.items()}, self._entry)

    # ---- capture ------------------------------------------------------------------------------------

    def entries(self, *, gathered: bool = False) -> list[Entry]:
        """Return every tensor of the state in a fixed order. `gathered` asks for the full weights of ZeRO-1 and 2."""
        found = []
        all_sharded = self.shards is not None and (self.shards.stage == 3 or not gathered)
        for layer, module in self.modules.items():
            for name, parameter in module.named_parameters():
                full, frozen = f"{layer}.{name}", not parameter.requires_grad
                sharded = all_sharded or (self.shards is not None and (layer, name) in self.shards.routed)
                owned = self._owned((layer, name), parameter) if sharded else parameter.detach()
                found.append(self._entry(full, "weight", owned, frozen=frozen, sharded=sharded))
                if not frozen and self._kept is not None:
                    found += self._kept.entries(full)
            found += [
                Entry(f"{layer}.{name}", "buffer", buffer, early=True) for name, buffer in persistent_buffers(module)
            ]
        return found

    def inventory(self) -> Inventory:
        """Return what the layers have registered now. ZeRO exchanges and frees the weights' memory in every step."""
        if (inventory := self._inventory) is None or not inventory.is_current():
            self.drop_lists()
            inventory = Inventory(self.modules.values())
            self._inventory = inventory if self.shards is None else None
        return inventory

    def lists(self) -> Lists | None:
        """Return the same object for as long as entries() has the same tensors, or None if that cannot be checked."""
        tables = list(self.optimizer.state.values()) if self.optimizer is not None else []
        if self.shards is not None or not {dict}.issuperset(map(type, tables)):
            return None
        self.inventory()
        moments = values_of(tables)
        if self._lists is None or not are_same(moments, self._lists.moments):
            self._lists = None
            if {torch.Tensor}.issuperset(map(type, moments)):
                names = [Constant(group["names"]) for group in self.groups()]
                self._lists = Lists(moments, Listing.of(self.entries()), names)
        return self._lists

    def drop_lists(self) -> None:
        """Release the listed tensors, before they are replaced."""
        self._inventory = self._lists = None

    def has_buffers(self) -> bool:
        """Whether the layers have a persistent buffer or extra state."""
        return bool(self._own) or (self._inventory or self.inventory()).has_buffers()

    def unsharded(self, key: Key) -> Entry:
        """Return the entry that a weight would have without ZeRO. It must not be a placeholder."""
        return self._entry(f"{key[0]}.{key[1]}", "weight", self.weights[key].detach(), sharded=False)

    def _owned(self, key: Key, parameter: nn.Parameter) -> torch.Tensor:
        return self.shards.shard(key) if self.shards is not None and key in self.shards.cuts else parameter.detach()

    def _entry(
        self, name: str, state: str, tensor: torch.Tensor, *, frozen: bool = False, sharded: bool = True
    ) -> Entry:
        """Return the entry for this rank's part of a weight, or of one of its optimizer states."""
        region, shared = self.region(name, state, sharded=sharded), name in self.shared
        if region is None:
            return Entry(name, state, tensor, frozen=frozen, shared=shared)
        start, selection = (0, region) if is_selection(region) else (region[0], None)
        return Entry(name, state, tensor, False, self._shapes[name], start, frozen, selection, shared)

    def region(self, name: str, state: str, *, sharded: bool = True) -> Region:
        """Return this rank's elements of a weight or of one of its optimizer states, or None if it has all."""
        if state != "weight" and name in self._is_owner:
            return None if self._is_owner[name] else (0, 0)
        if state != "weight" and state not in self.divided_states(name):
            return None
        shard = self.shards.region(name, "weight") if self.shards is not None and sharded else None
        return self._slicings[name].region(shard) if name in self._slicings else shard

    def future_entries(self, *, at_most: bool = False) -> list[Entry]:
        """Return the entries that the optimizer will have after its first step (state/optimizer.py)."""
        found: list[Entry] = []
        like = {key: self._as_updated(parameter) for key, parameter in self.trained.items()}
        for member in members_of(self.optimizer):
            updated = {*parameters_of(member)} - self._owned_elsewhere.keys()
            named = {f"{key[0]}.{key[1]}": like[key] for key in like if self.trained[key] in updated}
            found += OptimizerState(member, named, self._entry).future_entries(at_most=at_most)
        if not self._master_weights:
            return found
        found += [self._entry(f"{layer}.{name}", MASTER, like[layer, name]) for layer, name in self.masters()]
        return [replace(one, tensor=masters.widened(one.tensor.new_empty(())).expand_as(one.tensor)) for one in found]

    def _as_updated(self, parameter: nn.Parameter) -> nn.Parameter:
        """Return a Parameter of the shape in which the optimizer gets one of the `trained` ones."""
        is_joined = parameter in self.owners.here and parameter in self._unsliced
        return nn.Parameter(self._unsliced[parameter]) if is_joined else parameter

    def check_movable(self) -> None:
        """Raise ConfigError if the optimizer stacks a group's state in one tensor, as some Muon implementations do."""
        if self._kept is None:
            return
        with masters.set_aside(self._kept.optimizer) if self._master_weights else nullcontext():
            key = self._kept.stacked()
        if key:
            raise ConfigError(
                f"the optimizer keeps one {key} for all parameters of a group, so layers cannot move: give each "
                "parameter a group of its own, or run without --min-ranks and --nnodes MIN:MAX"
            )

    def groups(self) -> list[dict[str, Any]]:
        """Settings of the optimizer's groups, with the names of their parameters."""
        return self._kept.groups() if self._kept is not None else []

    def metadata(self, lists: Lists | None = None) -> dict[str, Any]:
        """Return all state other than the entries, as values that can be snapshotted. `lists` must be current."""
        user = {name: self.histories[name].condensed(value.state_dict()) for name, value in self.user.items()}
        meta: dict[str, Any] = {"user": user}
        meta["extra"] = self.extra()
        if self._kept is not None and lists is not None:
            meta["groups"] = [self._kept.settings(at) | {"names": names} for at, names in enumerate(lists.names)]
            meta["scalars"] = {}
        elif self._kept is not None:
            meta["groups"] = self._kept.groups()
            meta["scalars"] = self._kept.scalars()
        if counters := self._counters.changed():
            meta["counters"] = self._counter_histories.condensed(counters)
            if any(type(value) is list for table in counters.values() for value in table.values()):
                meta["counters"] = {**meta["counters"], _COUNTED_FOR: self._optimized()}
        if self.scheduler is not None:
            meta["scheduler"] = self.scheduler.state_dict()
        if self.by_design:
            meta["nonfinite"] = self.by_design
        return meta

    def declares_extra(self) -> bool:
        """Whether a module defines get_extra_state(). A mere counter of calls does not make it so."""
        return any(declares_state(real_module(module)) for module in self._own.values())

    def extra(self) -> dict[str, Any]:
        """Return the extra state of each module that has any, by name. A forward pass may change this state."""
        return {name: extra_state_of(module) for name, module in self._own.items()}

    # ---- restore ------------------------------------------------------------------------------------

    def load_extra(self, extra: Mapping[str, Any]) -> None:
        """Load the output of extra(). Modules that it does not mention are unchanged."""
        for name in self._own.keys() & extra.keys():
            load_extra_state(self._own[name], extra[name])

    def load(self, tensors: Tensors, metadata: Mapping[str, Any], *, moments: bool = True) -> None:
        """Copy a snapshot into the state. If `moments` is false, the caller must call load_moments() afterwards.

        Raises ConfigError if a tensor is missing, which means that the snapshot comes from a different model.
        """
        self.drop_lists()
        self.filled, shaped = True, _Shaped(tensors, self)
        if self.shards is not None:
            self.shards.stale = True
        with torch.no_grad():
            for layer, module in self.modules.items():
                for name, parameter in module.named_parameters():
                    if f"{layer}.{name}" not in self.shared:
                        self._owned((layer, name), parameter).copy_(needed(shaped, f"{layer}.{name}", "weight"))
                for name, buffer in persistent_buffers(module):
                    kept = needed(tensors, f"{layer}.{name}", "buffer")
                    if buffer.shape != kept.shape:  # observers of quantization-aware training resize theirs
                        buffer.data = buffer.new_empty(kept.shape)
                    buffer.copy_(kept)
        self.load_extra(metadata.get("extra", {}))
        self.by_design = dict(metadata.get("nonfinite", {}))
        if self._kept is not None:
            self._kept.load_groups(metadata.get("groups", []))
        self._load_counters(self._counter_histories.restored(metadata.get("counters", {})))
        if moments:
            self.load_moments(tensors, metadata)
        if self.scheduler is not None and "scheduler" in metadata:
            self.scheduler.load_state_dict(metadata["scheduler"])
        for name, value in self.user.items():
            value.load_state_dict(self.histories[name].restored(metadata["user"][name]))

    def _optimized(self) -> dict[str, int]:
        """The number of the optimizer's parameters, and a digest of their names."""
        names = [name for group in self.groups() for name in group["names"]]
        return {"count": len(names), "names": zlib.crc32(" ".join(names).encode())}

    def _load_counters(self, saved: Mapping[str, Mapping[str, Any]]) -> None:
        """A list with a number for each parameter does not apply to an optimizer of other parameters."""
        self.left_behind = []
        theirs = saved.get(_COUNTED_FOR)
        if theirs is None or theirs == self._optimized():
            self._counters.load(saved)
            return
        usable: dict[str, dict[str, Any]] = {place: {} for place in saved}
        for place, table in saved.items():
            for name, value in table.items():
                if type(value) is list and len(value) == theirs["count"]:
                    self.left_behind.append(f"the optimizer's list {name} for this layout (keep it in optimizer.state)")
                else:
                    usable[place][name] = value
        self._counters.load(usable)

    def load_moments(self, tensors: Tensors, metadata: Mapping[str, Any], *, keep: bool = False) -> None:
        """Load the per-parameter optimizer state. With `keep`, the optimizer may use these tensors without copying."""
        if self._kept is not None:
            with self._noting_new_states():  # A replica sends its parts without their complete shapes.
                self._kept.load_moments(_Shaped(tensors, self), metadata.get("scalars", {}), keep=keep)
            self._drop_others_state()

    def apply_gradients(
        self,
        gradients: Mapping[Key, torch.Tensor | None],
        running: InPass | None = None,
        step_all: Callable[[], None] | None = None,
    ) -> None:
        """Set the gradients, step the optimizers and the scheduler, clear the gradients.

        With owners, this is a collective over `running`, and raises Fenced or PeerLost. `step_all` replaces the calls
        of step().
        """
        with ExitStack() as stack:
            parts = {
                key: self.shards.part(key, gradient) if self.shards is not None else gradient
                for key, gradient in gradients.items()
                if self.first(key) not in self.owners.roots
            }
            if self.owners.roots:
                assert running is not None
                parts |= stack.enter_context(self.owners.completed(gradients, running))
            if self._master_weights and self.optimizer is not None:
                stack.enter_context(masters.updating(self.optimizer, self._owned_elsewhere))
            stack.callback(self._set_gradients, dict.fromkeys(self.trained))
            self._set_gradients(parts)
            if step_all is not None:
                step_all()
            else:
                for member in members_of(self.optimizer):
                    self.step(member)
        self.share_tied_memory()  # some optimizers replace a parameter's storage
        self.step_scheduler()

    def step_scheduler(self) -> None:
        """Step the scheduler, if there is one."""
        if self.scheduler is not None and self.optimizer is not None:
            with self.complete_shapes(), with_parameters(self.optimizer, self.originals):
                self.scheduler.step()

    def _set_gradients(self, parts: Mapping[Key, torch.Tensor | None]) -> None:
        for key, part in parts.items():
            parameter = self.trained[key]
            if part is None:
                parameter.grad = None
            # A 16-bit parameter that the optimizer omits has no master, and cannot take a float32 gradient.
            elif not self._master_weights or part.dtype == parameter.dtype:
                parameter.grad = part.to(parameter.dtype)

    def step(self, optimizer: torch.optim.Optimizer, *args: Any, **kwargs: Any) -> None:
        """Step one of the script's optimizers, without the parameters that other ranks own."""
        with self._noting_new_states(), with_parameters(optimizer, self._owned_elsewhere):
            self._recreate_state(optimizer)
            optimizer.step(*args, **kwargs)

    def note_created_state(self) -> None:
        """Call before the first step, if a recovery may discard state. A step may rely on that of the constructor."""
        for parameter, kept in self._states_of(self.trained.values()):
            if kept.keys() - {MASTER}:
                self._created[parameter] = deepcopy({name: v for name, v in kept.items() if not torch.is_tensor(v)})

    def _states_of(self, parameters: Iterable[nn.Parameter]) -> list[tuple[nn.Parameter, Mapping[str, Any]]]:
        return [(p, self.optimizer.state.get(p, {})) for p in parameters] if self.optimizer is not None else []

    def _recreate_state(self, optimizer: torch.optim.Optimizer) -> None:
        for group in optimizer.param_groups if self._created else ():
            for parameter, kept in self._states_of(filter(self._created.__contains__, group["params"])):
                if not kept:
                    values = deepcopy(self._created[parameter])
                    state_of(optimizer)[parameter] = created_state(optimizer, group, parameter) | values

    def share_tied_memory(self) -> None:
        """Point this rank's copies of each tied weight at the memory of the first one."""
        for key, first in self._same.items():
            self.parameters[key].data = self.parameters[first].data

    def masters(self) -> dict[Key, bool]:
        """Map each parameter that is updated through a master to whether that master exists yet."""
        if self.optimizer is None or not self._master_weights:
            return {}
        needing = {*masters.with_masters(self.optimizer)} - self._owned_elsewhere.keys()
        return {key: masters.has_master(self.optimizer, p) for key, p in self.trained.items() if p in needing}

    def start_master(self, key: Key, value: torch.Tensor | None) -> None:
        """Set a master, or this rank's shard of it, from a complete unrounded `value`. None stands for the weight."""
        assert self.optimizer is not None
        if value is not None:
            shape = self._as_updated(self.trained[key]).shape
            value = view_of(value, self.region(f"{key[0]}.{key[1]}", MASTER)).reshape(shape)
        masters.start_master(self.optimizer, self.trained[key], value)

    def start_weight(self, key: Key, value: torch.Tensor) -> None:
        """Set all that this rank has of a weight from its complete value."""
        weight = self.weights[key]
        target = self._owned(key, weight) if is_absent(weight) else weight.detach()
        region = self.region(f"{key[0]}.{key[1]}", "weight", sharded=is_absent(weight))
        target.copy_(view_of(value, region).reshape(target.shape))

    def buffers(self, layer: int) -> list[torch.Tensor]:
        """Return a layer's persistent buffers, which a forward pass may modify."""
        return [buffer for _, buffer in persistent_buffers(self.modules[layer])]

    def keys(self, layers: Iterable[int]) -> list[tuple[int, str]]:
        """Return the keys of these layers' trainable parameters, in order."""
        wanted = set(layers)
        return [key for key in self.parameters if key[0] in wanted]

    @property
    def learning_rate(self) -> float:
        """The learning rate of the first group, or NaN if it has none or this rank has no trainable parameters."""
        rate = self.optimizer.param_groups[0].get("lr") if self.optimizer is not None else None
        return math.nan if rate is None else float(rate)


class _Shaped(Mapping[tuple[str, str], torch.Tensor]):
    """Gives each region the shape that it has in a ModelState. Snapshots read a tensor only when it is looked up."""

    def __init__(self, tensors: Tensors, state: ModelState) -> None:
        self._tensors, self._state = tensors, state

    def __getitem__(self, key: tuple[str, str]) -> torch.Tensor:
        tensor, state = self._tensors[key], self._state
        if state.region(*key) in (None, (0, 0)):
            return tensor
        layer, _, path = key[0].partition(".")
        is_flat = state.shards is not None and (int(layer), path) in state.shards.cuts
        return tensor.flatten() if is_flat else tensor.reshape(state.weights[int(layer), path].shape)

    def __iter__(self) -> Iterator[tuple[str, str]]:
        return iter(self._tensors)

    def __len__(self) -> int:
        return len(self._tensors)


def _check_trainable(layer: int, module: nn.Module) -> None:
    if any(is_lazy(p) for p in [*module.parameters(), *module.buffers()]):
        raise ConfigError(
            f"layer {layer} ({type(module).__name__}) has lazy parameters: specify its sizes, so that a "
            "replacement process can build it without data"
        )
    for name in missing_from([module], module):
        raise ConfigError(f"cannot snapshot {name} of layer {layer}, because its named_parameters() omits it")
    if any(_sparse(part) for part in module.modules()):
        raise ConfigError(
            f"layer {layer} ({type(module).__name__}) has an embedding with sparse=True: use sparse=False"
        )


def name_for_script(layer: int, module: nn.Module, name: str) -> str:
    """Return the name under which the optimizer function gets a parameter."""
    return name if "block_prefix" in vars(module) else f"{layer}.{name}"


def kind_of(module: nn.Module) -> str:
    """Return a short hash of the names, shapes and types of a module's tensors; empty if it has none."""
    tensors = [(name, p.shape, p.dtype, p.requires_grad) for name, p in module.named_parameters()]
    tensors += [(name, buffer.shape, buffer.dtype, False) for name, buffer in persistent_buffers(module)]
    tensors = [(name_in_block(module, name), *rest) for name, *rest in tensors]  # type: ignore[misc]
    return hashlib.sha256(repr(tensors).encode()).hexdigest()[:12] if tensors else ""


def name_in_block(layer: LayerSpec, name: str) -> str:
    """Return a tensor's name without the prefix that distinguishes one block from another (model/layers.py).

    The name of a tensor that belongs to the code between two blocks begins with OUTSIDE.
    """
    prefix = attributes_of(layer).get("block_prefix", "")
    return unwrapped(name.removeprefix(prefix) if name.startswith(prefix) else OUTSIDE + name)


def block_path(layer: LayerSpec) -> str:
    """Return the path of a layer's block in the script's model; empty if there is none."""
    return str(attributes_of(layer).get("block_prefix", "")).removesuffix(".")


def one_line(error: BaseException) -> str:
    """Format an error's class and message on one line."""
    return f"{type(error).__name__}: {' '.join(str(error).split())}"


def is_out_of_memory(error: BaseException) -> bool:
    """Whether this is an out-of-memory error. It is not a configuration error, because a restart may succeed."""
    return isinstance(error, torch.OutOfMemoryError) or "can't allocate memory" in str(error)


def _sparse(module: nn.Module) -> bool:
    """Whether the module has sparse gradients, which norms and gradient reduction do not support."""
    return isinstance(module, (nn.Embedding, nn.EmbeddingBag)) and module.sparse and module.weight.requires_grad
