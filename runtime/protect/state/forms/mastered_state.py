"""The protected state of a script whose framework updates master copies, or only its rank's part, of the weights.

    weights, masters, optimizer state    views of this rank's parts (parameter_part.py), under the parameters' names
    buffers, other parameters            as for any module (script_state.py)

Invariant: load() runs no collective, because ranks may load a different number of times. It fills only this rank's
parts, and gather() must follow on all ranks before the next forward pass.
"""

import hashlib
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import torch
from torch import nn
from torch.optim import Optimizer

from holdfast.ckpt.snapshot_metadata import MASTER, SnapshotMetadata
from holdfast.proto.errors import ConfigError

from ....base.state.optimizer import OptimizerState
from ....base.state.owner import Entry, Region, Tensors, needed
from ..param_names import Named
from ..parameter_part import MOMENTUM, ParameterPart
from ..replica_groups import Declared
from ..script_state import ScriptState

_OWN_STATES: Final = ("weight", MASTER)


@dataclass(frozen=True, slots=True)
class InnerOptimizer:
    """A torch optimizer inside the framework's, and the parts that it is responsible for, by name."""

    optimizer: Optimizer
    parts: Mapping[str, ParameterPart]


class MasteredState(ScriptState, ABC):
    """A ScriptState with inner optimizers, which are not among its objects. Their groups come last."""

    is_predictable = False
    has_plain_weights = False
    framework = ""

    def __init__(self, objects: Mapping[str, Any], inner: Sequence[Optimizer], **options: Any) -> None:
        self._inner = [InnerOptimizer(optimizer, {}) for optimizer in inner]
        super().__init__(objects, **options)
        self.keep_separately()

    # ---- registering --------------------------------------------------------------------------------

    @abstractmethod
    def _take_parts(self, found: Named) -> list[dict[str, ParameterPart]]:
        """Remove the parameters that the framework manages from `found`, and return each inner optimizer's parts."""

    def _find(self) -> Named:
        found = super()._find()
        taken = zip(self._inner, self._take_parts(found), strict=True)
        self._inner = [replace(inner, parts=parts) for inner, parts in taken]
        self._parts = {name: part for inner in self._inner for name, part in inner.parts.items()}
        self._moments = []
        for inner in self._inner:
            masters: dict[str, Any] = {name: p.master for name, p in inner.parts.items() if p.master is not None}
            self._moments.append(OptimizerState(inner.optimizer, masters, self._part_entry))
        self._masters = list(dict.fromkeys(master for kept in self._moments for master in kept.trained.values()))
        self._placed = self._locations()
        # A Watch also sums the elements of a Parameter, which detects writes through `.data`.
        self._weights = {name: nn.Parameter(part.weight, requires_grad=False) for name, part in self._parts.items()}
        return found

    @abstractmethod
    def _data_parallel_group(self) -> Any:
        """The group whose members each update all of the same weights. None if they divide that work."""

    def _declared_replicas(self) -> Iterator[Declared]:
        yield from super()._declared_replicas()
        if (group := self._data_parallel_group()) is None:
            return
        managed = {name: part.parameter for name, part in self._parts.items()}
        for name, parameter in (self._found.by_name | managed).items():
            if parameter.requires_grad and getattr(parameter, "allreduce", True):  # Experts have their own groups.
                yield Declared(name, group, parameter.device)

    def _locations(self) -> list[int]:
        """A framework replaces the memory of these tensors when a script offloads and reloads them."""
        weights = (getattr(part.parameter, "ds_tensor", part.parameter) for part in self._parts.values())
        return [tensor.data_ptr() for tensor in (*self._masters, *weights)]

    def _layout(self) -> object:
        """What decides the rank's entries, beyond the parameters that are snapshotted as they are."""
        return [(name, part.whole or part.weight.shape, part.weight.dtype) for name, part in self._parts.items()]

    def _settle(self) -> None:
        super()._settle()
        self.plan_digest = hashlib.sha256(self.plan_digest + repr(self._layout()).encode()).digest()
        self.common_digest = self.plan_digest.hex() if self.pipeline is None else self.pipeline.place.model
        self._part = ""  # The framework says how its state is sharded.
        if self.pipeline is not None:
            regions = [(name, part.region) for name, part in self._parts.items()]
            self._sharding = hashlib.sha256(repr(regions).encode()).hexdigest()[:16]

    def _part_entry(self, name: str, state: str, tensor: torch.Tensor) -> Entry:
        """The entry for a parameter's part of a master, or of a tensor in the master's optimizer state."""
        part = self._parts[name]
        if part.whole is None or not tensor.dim():
            return Entry(name, state, tensor.detach())
        if state == MOMENTUM and part.momentum is not None:
            return Entry(name, state, tensor.detach()[part.momentum], whole=part.whole)
        if part.master is None or tensor.shape != part.master.shape:
            kind = next(type(inner.optimizer).__name__ for inner in self._inner if name in inner.parts)
            raise ConfigError(
                f"{self.framework} with {kind} is not supported: its state {state} is not one value per weight"
            )
        return Entry(name, state, part.of(tensor), whole=part.whole, start=part.start, selection=part.selection)

    # ---- capture ------------------------------------------------------------------------------------

    def entries(self) -> list[Entry]:
        """See ScriptState."""
        if self._placed != self._locations():
            self._register()
        return super().entries()

    def _list_is_current(self) -> bool:
        return all([*(kept.unchanged() for kept in self._moments), super()._list_is_current()])

    def _list(self) -> None:
        super()._list()
        for inner, kept in zip(self._inner, self._moments, strict=True):
            for name, part in inner.parts.items():
                weight = Entry(name, "weight", part.weight, whole=part.whole, start=part.start)
                found = [replace(weight, frozen=part.master is None, selection=part.selection)]
                if part.master is not None:
                    if not part.is_own_master:
                        found.append(self._part_entry(name, MASTER, part.master))
                    found += kept.entries(name)
                if name in self._early:
                    found = [replace(entry, early=True, frozen=False) for entry in found]
                self.listed += found

    def watched(self, entry: Entry) -> torch.Tensor:
        """See ScriptState."""
        if entry.state == "weight" and entry.name in self._parts:
            return self._weights[entry.name]
        return super().watched(entry)

    @property
    def optimizers(self) -> list[Optimizer]:
        """See ScriptState."""
        return [*super().optimizers, *(inner.optimizer for inner in self._inner)]

    def updated_parts(self) -> dict[str, ParameterPart]:
        """See ScriptState."""
        return super().updated_parts() | {name: part for name, part in self._parts.items() if part.master is not None}

    def future_entries(self, *, at_most: bool = False) -> list[Entry]:
        """See ScriptState."""
        inner = [entry for kept in self._moments for entry in kept.future_entries(at_most=at_most)]
        return [*super().future_entries(at_most=at_most), *inner]

    def region(self, name: str, state: str, shape: tuple[int, ...]) -> Region:
        """See ScriptState."""
        if (part := self._parts.get(name)) is None:
            return super().region(name, state, shape)
        if state == MOMENTUM and part.momentum is not None:
            return 0, part.momentum.stop - part.momentum.start
        is_count = state == "step" and not shape  # A parameter may be a scalar too.
        return part.region if part.whole == shape and not is_count else None

    def metadata(self) -> SnapshotMetadata:
        """See ScriptState."""
        metadata = super().metadata()
        for kept in self._moments:
            names = defaultdict(list)
            for name in kept.trained:
                names[self._parts[name].group].append(name)
            for number in range(len(kept.optimizer.param_groups)):
                metadata["groups"].append({**kept.settings(number), "names": names[number]})
            metadata["scalars"] |= kept.scalars()
        origin = metadata["origin"]
        if self._inner:
            origin["optimizer"] = " and ".join(f"{type(o).__module__}.{type(o).__qualname__}" for o in self.optimizers)
        if any(part.master is not None and part.master.dtype != part.weight.dtype for part in self._parts.values()):
            origin["master_weights"] = True
        if self.pipeline is not None:
            metadata["sharding"] = self._sharding
        return metadata

    # ---- restore ------------------------------------------------------------------------------------

    def _load_masters(self, tensors: Tensors, metadata: SnapshotMetadata) -> None:
        keys = defaultdict(list)
        for name, state in tensors:
            if state not in _OWN_STATES:
                keys[name].append(state)
        groups = metadata["groups"]
        for inner, kept in reversed(list(zip(self._inner, self._moments, strict=True))):
            _load_parts(inner, tensors, keys, metadata["scalars"])
            first = len(groups) - len(inner.optimizer.param_groups)
            kept.load_groups(groups[first:])
            groups = groups[:first]


def _load_parts(
    inner: InnerOptimizer, tensors: Tensors, keys: Mapping[str, list[str]], scalars: Mapping[str, Any]
) -> None:
    """Load the weights, masters and optimizer state. `keys` lists the optimizer's tensors for each parameter."""
    moments: dict[torch.Tensor, dict[str, Any]] = {}
    for name, part in inner.parts.items():
        part.weight.copy_(needed(tensors, name, "weight").reshape(part.weight.shape))
        if part.master is None:
            continue
        if not part.is_own_master:
            master = tensors.get((name, MASTER), part.weight)  # Float32 under ZeRO-3 stores none.
            part.of(part.master).copy_(master.reshape(part.weight.shape))
        kept = moments.setdefault(part.master, {})
        kept |= scalars.get(name, {})
        for key in keys.get(name, ()):
            load = _load_momentum if key == MOMENTUM and part.momentum is not None else _load_moment
            load(inner, part, key, tensors[name, key], kept)
    for master, kept in moments.items():
        inner.optimizer.state.pop(master, None)
        if kept:
            inner.optimizer.state[master] = kept


def _load_moment(
    inner: InnerOptimizer, part: ParameterPart, key: str, tensor: torch.Tensor, kept: dict[str, Any]
) -> None:
    """Copy a part's optimizer state into `kept`, the state of its master. Existing tensors are reused."""
    assert part.master is not None
    per_weight = tensor.dim() > 0 and (part.whole is not None or tensor.shape == part.master.shape)
    if key not in kept:
        there = inner.optimizer.state.get(part.master, {}).get(key)
        group = inner.optimizer.param_groups[part.group]
        if isinstance(there, torch.Tensor):
            kept[key] = there
        elif per_weight:
            kept[key] = torch.zeros_like(part.master, dtype=tensor.dtype)
        else:  # torch's optimizers keep `step` on the CPU, unless a kernel reads it.
            on_cpu = key == "step" and not (group.get("fused") or group.get("capturable"))
            kept[key] = torch.empty_like(tensor, device="cpu" if on_cpu else part.master.device)
    target = part.of(kept[key]) if per_weight else kept[key]
    target.copy_(tensor.reshape(target.shape))


def _load_momentum(
    inner: InnerOptimizer, part: ParameterPart, key: str, tensor: torch.Tensor, kept: dict[str, Any]
) -> None:
    """Like _load_moment(), for the buffer that has the momentum of entire matrices."""
    assert part.master is not None
    assert part.momentum is not None
    if key not in kept:
        spans = [one.momentum for one in inner.parts.values() if one.master is part.master and one.momentum]
        kept[key] = torch.zeros(max(span.stop for span in spans), dtype=tensor.dtype, device=part.master.device)
    kept[key][part.momentum].copy_(tensor.reshape(-1))
