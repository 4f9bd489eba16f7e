"""Adapters that give state_dict() and load_state_dict() to state with a different standard interface.

Random generators and tensors that a script passes to protect() get an adapter. Two more are added automatically: one
for whatever an optimizer's state_dict() returns beyond its per-parameter tensors, and one for the state of DDP's
communication hooks.
"""

import json
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

import torch
from torch import nn
from torch.distributed import ProcessGroup
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from ...base import torch_compat
from ...base.objects.protection import Protection
from ...base.state.dtensor import local_of
from ...base.state.optimizer import local_optimizer
from ...base.state.optimizer_wrappers import layers_of
from ...base.state.plain_data import GENERATORS
from .forms.registry import state_forms
from .param_names import is_a
from .values import Packer, Unpacker


class Implicit:
    """State that Holdfast finds by itself. Checkpoints of earlier releases lack it, and still load."""

    missing: Sequence[str] = ()
    """Descriptions of the state that the last load_state_dict() could not restore."""
    lost: Sequence[str] = ()
    """The names of further attributes that it could not restore, which mostly describe the process."""
    note: str = ""
    """A line for the user about what it has chosen not to restore."""
    is_costly = False
    """Whether its last state was too large to capture in every step without a snapshot."""

    def essential(self) -> Sequence[str]:
        """Those of `missing` without which a recovery is not exact. The others are only named."""
        return self.missing

    def members(self) -> Collection[str]:
        """The names of the objects that it has found."""
        return ()

    def modules(self) -> Collection[nn.Module]:
        """The modules whose plain attributes it restores."""
        return ()

    def is_as_predicted(self, turn: int) -> bool:
        """Whether a few of the values that predicted_state() skips, chosen by `turn`, are unchanged."""
        return True

    def predicted_state(self) -> Any:
        """state_dict() for a step that repeats the last ones (routine.py). It may skip values that have not changed."""
        return cast("Any", self).state_dict()

    def prediction_check(self) -> Callable[[], bool]:
        """Return a function that tells whether all values that are skipped now are still unchanged (any thread)."""
        return lambda: True

    def fits_other_stages(self) -> bool:
        """Whether to load the state of a rank that had other layers. If not, this may set `missing`."""
        return True

    def growth_bytes(self) -> int:
        """An estimate of the tensors that state_dict() will gain in training. Parity needs room for them in advance."""
        return 0

    def first_step_begins(self) -> None:
        """A framework has run the hooks that precede the first step of this process."""

    def extend(self, protection: Protection) -> Protection:
        """Add what it includes. By default, that is everything that it refers to."""
        return replace(protection, objects=[*protection.objects, self])


class FrameworkRecord(Implicit):
    """What a framework needs to continue from a converted checkpoint. It is stored, but never restored or compared."""

    def __init__(self, name: str, **facts: Any) -> None:
        """`facts` are stored as JSON, which is encoded once."""
        self.values: dict[str, Any] = {"name": name, "facts": json.dumps(facts)}
        self.stored_facts: dict[str, Any] = {}
        """The facts of the state that is being loaded."""

    def growth_bytes(self) -> int:
        """Room for the states of the random generators, which an integration may add to `values`."""
        return 1 << 15

    def state_dict(self) -> dict[str, Any]:
        """Nothing: see ScriptState.metadata()."""
        return {}

    def load_state_dict(self, state: Any) -> None:
        """Do nothing."""


def follows_role(thing: object) -> bool:
    """Whether each stage may have another state of it. That of a communication hook belongs to its parameters."""
    return isinstance(thing, (Implicit, _GeneratorState)) and not isinstance(thing, HookStates)


def trained_bytes(parameters: Iterable[torch.Tensor]) -> int:
    """The size of this rank's part of those parameters that are not frozen."""
    return sum(local_of(one).nbytes for one in parameters if one.requires_grad)


def parameters_of(optimizer: Optimizer) -> list[torch.Tensor]:
    """The parameters of all its groups."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def adapted(thing: Any) -> Any:
    """`thing` as a module, an optimizer, or an object with a state_dict(), if there is an adapter for it."""
    if isinstance(thing, nn.Parameter):
        return nn.ParameterDict({"value": thing})
    if isinstance(thing, torch.Tensor):
        return _TensorState(thing)
    for form in state_forms():
        if (adapter := form.adapter_of(thing)) is not None:
            return adapter
    return _GeneratorState(thing) if isinstance(thing, GENERATORS) else thing


class _TensorState:
    def __init__(self, tensor: torch.Tensor) -> None:
        self._tensor = tensor

    def state_dict(self) -> dict[str, Any]:
        return {"value": self._tensor.detach()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._tensor.detach().copy_(state["value"])


class _GeneratorState:
    def __init__(self, generator: Any) -> None:
        self._generator = generator

    def state_dict(self) -> dict[str, Any]:
        return {"state": Packer().pack(self._generator)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        Unpacker().unpack(state["state"], self._generator)


class TrackedGenerators(Implicit):
    """The named generator states in Megatron's tracker."""

    def __init__(self, tracker: Any) -> None:
        self._tracker = tracker

    def fits_other_stages(self) -> bool:
        """As in Megatron's own resume, each rank keeps the seeds that it has derived from its new place."""
        return False

    def state_dict(self) -> dict[str, Any]:
        """Empty if the tracker has not been seeded."""
        return {"states": Packer().pack(states)} if (states := self._tracker.get_states()) else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of state_dict()."""
        self._tracker.set_states(Unpacker().unpack(state["states"], self._tracker.get_states()))


def members_of(thing: Any) -> list[Any]:
    """The objects that have the state of an optimizer of torchtitan or Megatron. Otherwise just `thing`."""
    for form in state_forms():
        if (members := form.members_of(thing)) is not None:
            return members
    return list(thing.optimizers) if is_a(thing, "OptimizersContainer", "torchtitan") else [thing]


def without_containers(objects: Mapping[str, Any]) -> dict[str, Any]:
    """Replace each container of optimizers with its members. All but the first get a number after the name."""
    return {
        f"{name}.{number}" if number else name: member
        for name, thing in objects.items()
        for number, member in enumerate(members_of(thing))
    }


def active_layers(optimizer: Any) -> list[Any]:
    """Like layers_of(), but without Accelerate's wrapper, which only forwards calls."""
    return [one for one in layers_of(optimizer) if not type(one).__module__.startswith("accelerate.")]


def bare(optimizer: Any) -> Optimizer:
    """The innermost optimizer, which has the state of the parameters."""
    innermost: Optimizer = layers_of(optimizer)[-1]
    return innermost


class OptimizerExtras(Implicit):
    """The result of an optimizer's state_dict(). Per-parameter tensors are stored elsewhere, and only referenced."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._layers = active_layers(local_optimizer(active_layers(optimizer)[0]))
        self._key_count = 0
        self._has_other_keys = False

    def _has_extras(self) -> bool:
        outer = self._layers[0]
        if len(self._layers) == 1 and len(outer.state) != self._key_count:
            self._key_count = len(outer.state)
            self._has_other_keys = not all(isinstance(key, torch.Tensor) for key in outer.state)
        return (
            len(self._layers) > 1
            or type(outer).state_dict is not Optimizer.state_dict
            or bool(getattr(outer, "_optimizer_state_dict_post_hooks", None))
            or self._has_other_keys
        )

    def fits_other_stages(self) -> bool:
        """A state dict lists the parameters by position."""
        self.missing = [f"the further state of {type(self._layers[0]).__name__}"]
        return False

    def growth_bytes(self) -> int:
        """A wrapper may keep a copy of the weights, as Lookahead does."""
        return trained_bytes(parameters_of(self._layers[-1])) if len(self._layers) > 1 else 0

    def _tensors(self) -> dict[tuple[int, str], torch.Tensor]:
        inner = self._layers[-1]
        return {
            (number, str(key)): value
            for number, parameter in enumerate(parameters_of(inner))
            for key, value in inner.state.get(parameter, {}).items()
            if isinstance(value, torch.Tensor)
        }

    def state_dict(self) -> dict[str, Any]:
        """Empty for an optimizer that has nothing beyond the state of its parameters."""
        if not self._has_extras():
            return {}
        references = {id(tensor): list(key) for key, tensor in self._tensors().items()}
        return {"state": Packer(references).pack(self._layers[0].state_dict())}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Must be called after the per-parameter state has been restored."""
        if not state:
            return
        tensors, outer, inner = self._tensors(), self._layers[0], self._layers[-1]
        unpacker = Unpacker(lambda key: tensors[tuple(key)])
        exact = {key: dict(kept) for key, kept in inner.state.items() if isinstance(key, torch.Tensor)}
        shared = [(one, vars(one).get("param_groups"), vars(one).get("state")) for one in self._layers]
        outer.load_state_dict(unpacker.unpack(state["state"], _containers_copied(outer.state_dict())))
        self.missing = unpacker.missing
        for layer, groups, kept in shared:
            _put_back(layer, groups, kept)
        for parameter, values in exact.items():  # torch has cast them to the parameter's dtype.
            inner.state[parameter].update(values)


def _containers_copied(value: Any) -> Any:
    """state_dict() returns the optimizer's own dictionaries, which unpacking would overwrite."""
    if type(value) is list:
        return [_containers_copied(item) for item in value]
    return {key: _containers_copied(item) for key, item in value.items()} if isinstance(value, dict) else value


def _put_back(optimizer: Any, groups: list[dict[str, Any]] | None, state: dict[Any, Any] | None) -> None:
    """load_state_dict() replaces the groups and the state, but wrappers and schedulers refer to the old objects."""
    if groups is not None and optimizer.param_groups is not groups:
        for old, new in zip(groups, optimizer.param_groups, strict=True):
            old.update(new)
        optimizer.param_groups = groups
    if state is not None and optimizer.state is not state:
        loaded, optimizer.state = optimizer.state, state
        state.clear()
        state.update(loaded)


class HookStates(Implicit):
    """The states of DDP's communication hooks, such as PowerSGD's error feedback."""

    def __init__(self, wrappers: Sequence[DistributedDataParallel]) -> None:
        self._wrappers = wrappers

    def _states(self) -> list[Any]:
        return [state for wrapper in self._wrappers for state in torch_compat.comm_hook_states(wrapper)]

    def growth_bytes(self) -> int:
        """Allow for an error-feedback tensor as large as the gradients, and for their compressed form."""
        if all(isinstance(state, (type(None), ProcessGroup)) for state in self._states()):
            return 0
        return 2 * sum(trained_bytes(wrapper.parameters()) for wrapper in self._wrappers)

    def state_dict(self) -> dict[str, Any]:
        """Empty if there are no hooks."""
        return {"states": [Packer().pack(state) for state in states]} if (states := self._states()) else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """A hook that the script registers later is restored when its loop resumes."""
        unpacker, kept, there = Unpacker(), state.get("states", []), self._states()
        for packed, one in zip(kept, there, strict=False):
            restored = unpacker.unpack(packed, one, "the state of a DDP communication hook")
            if isinstance(one, list):
                one[:] = restored
            elif isinstance(one, torch.Tensor):
                one.copy_(restored)
        self.missing = [*unpacker.missing, *["the state of a DDP communication hook"] * (len(there) < len(kept))]
