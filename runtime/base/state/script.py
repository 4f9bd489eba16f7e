"""What a script has set up, as opposed to what training has changed since. A resume compares it with the checkpoint.

A state dict mixes settings (`weight_decay`, `T_max`) with progress (`last_epoch`, a scheduled `lr`). Every snapshot
therefore records the values that the script started with, and recovery/settings.py calls a value *fixed* if training
has left it unchanged.
"""

import copy
import inspect
import json
import warnings
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from holdfast.ckpt.scheduler_state import OF_GROUPS, PER_GROUP, position_of
from holdfast.proto.errors import ConfigError

from .inspection import declared
from .owner import Entry

SCHEDULER: Final = "the scheduler"
"""The name of a Trainer's scheduler among the script's objects."""
MODEL: Final = "model"
OPTIMIZER: Final = "optimizer"
"""The names of a Trainer's model and optimizer in --resume-map."""
_NOT_SETTINGS: Final = ("params", "names", "param_names", "base_lrs", "_last_lr", "lr_lambdas")
"""A group has the base rate too, as "initial_lr"."""
_VALUES_MAX: Final = 32
"""A longer list, or a state dict with more numbers, is data and not settings."""


def plain(value: Any) -> Any:
    """Return a setting as JSON would restore it, or None if it does not consist of numbers and strings."""
    if isinstance(value, torch.Tensor):
        return value.item() if value.numel() == 1 and not value.is_complex() else None
    if isinstance(value, (list, tuple, Mapping)):
        items = list(value.items()) if isinstance(value, Mapping) else value
        parts = [plain(item) for item in items] if len(items) <= _VALUES_MAX else [None]
        return None if None in parts else parts
    return value if isinstance(value, (int, float, str)) else None


def settings_in(state: Any) -> dict[str, Any]:
    """Return the plain values of a parameter group, or of a scheduler's state and the schedulers in it."""
    found: dict[str, Any] = {}
    for key, value in state.items() if isinstance(state, Mapping) else ():
        if key == "_schedulers":
            found |= {f"{at}.{name}": one for at, inner in enumerate(value) for name, one in settings_in(inner).items()}
        elif key == OF_GROUPS:
            for item in value:
                found |= {f"{item['optimizer']}.{name}": kept for name, kept in settings_in(item["state"]).items()}
        elif key not in _NOT_SETTINGS and (kept := plain(value)) is not None:
            # How many groups there are depends on the layout.
            found[str(key)] = (
                ", ".join(sorted({*map(str, kept)})) if key in PER_GROUP and isinstance(kept, list) else kept
            )
    return found


def numbers_in(state: Any) -> dict[str, Any]:
    """Return the numbers at the top level of any object's state dict."""
    items = state.items() if isinstance(state, Mapping) and len(state) <= _VALUES_MAX else ()
    return {str(key): value for key, value in items if isinstance(value, (int, float))}


def scheduler_part(state: Any) -> Any:
    """Return the scheduler's state dict within that of its holder, such as a DeepSpeed engine."""
    return state["scheduler"] if isinstance(state, dict) and isinstance(state.get("scheduler"), dict) else state


class InitialSettings:
    """The optimizer groups, schedulers and other objects of a script before it has trained or restored anything."""

    def __init__(self, groups: Sequence[dict[str, Any]], objects: Mapping[str, Any]) -> None:
        """`groups` are the optimizers' own parameter groups. `objects` have state dicts."""
        self._live = list(groups)
        self.groups = _copies(groups)
        found = {name: one.state_dict() for name, one in objects.items()}
        held = {name: declared(one, "scheduler", one) for name, one in objects.items()}
        timed = [name for name, state in found.items() if position_of(scheduler_part(state)) is not None]
        self.schedulers = {name: held[name] for name in timed if declared(held[name], "step") is not None}
        self.states = {name: copy.deepcopy(scheduler_part(found[name])) for name in self.schedulers}
        self.values = {
            name: settings_in(self.states[name]) if name in self.states else numbers_in(state)
            for name, state in found.items()
        }
        self.constants = {name: _constants_of(scheduler) for name, scheduler in self.schedulers.items()}
        self.restored: Mapping[str, Any] = {}
        """The origin of the loaded state."""
        self.saved_rates: list[float] = []
        """The checkpoint's rate of each group, if a changed schedule has replaced it."""

    def record(self, **options: Any) -> str:
        """Encode the settings for snapshots, with further `options` of the script."""
        values = {name: found for name, found in self.values.items() if found}
        record = {"options": options, "groups": list(map(settings_in, self.groups)), "objects": values}
        return json.dumps(record | ({"constants": self.constants} if any(self.constants.values()) else {}))

    def follows_metric(self, name: str) -> bool:
        """Whether that scheduler depends on more than the number of its steps."""
        return isinstance(self.schedulers[name], ReduceLROnPlateau)

    def advanced(self, positions: Mapping[str, int]) -> tuple[dict[str, Any], list[dict[str, Any]]]:
        """Run schedulers from their start to `positions`, and return their states and the groups' settings there.

        The script's objects are left as they were. Raises ConfigError if a schedule ends earlier.
        """
        chosen = {name: self.schedulers[name] for name in positions}
        found = {name: copy.deepcopy(one.state_dict()) for name, one in chosen.items()}, [*map(dict, self._live)]
        counts = {name: position - (position_of(self.states[name]) or 0) for name, position in positions.items()}
        self._put(copy.deepcopy({name: self.states[name] for name in chosen}), _copies(self.groups))
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # torch expects an optimizer step before the first of these
                for number in range(max(counts.values(), default=0)):
                    for name in (name for name, count in counts.items() if number < count):
                        chosen[name].step()
            return {name: copy.deepcopy(one.state_dict()) for name, one in chosen.items()}, _copies(self._live)
        except (ValueError, TypeError) as error:
            raise ConfigError(f"the script's schedule does not reach the checkpoint's position: {error}") from None
        finally:
            self._put(*found)

    def _put(self, states: Mapping[str, Any], groups: Sequence[Mapping[str, Any]]) -> None:
        for name, state in states.items():
            self.schedulers[name].load_state_dict(state)
        for group, values in zip(self._live, groups, strict=True):
            group.update(values)


def _constants_of(scheduler: Any) -> dict[str, float]:
    """The numbers that a scheduler's functions refer to by name, which its state dict lacks. Nothing is called."""
    found: dict[str, Any] = {}
    for inner in declared(scheduler, "_schedulers") or ():
        found |= _constants_of(inner)
    for function in declared(scheduler, "lr_lambdas") or ():
        if isinstance(function, partial):
            found |= function.keywords
        elif inspect.isfunction(function):
            with suppress(ValueError):  # A variable of its closure is not assigned yet.
                variables = inspect.getclosurevars(function)
                found |= {**variables.globals, **variables.nonlocals}
    return {name: value for name, value in found.items() if type(value) in (int, float)}


def _copies(groups: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Schedulers change a learning rate that is a tensor in place."""
    kept = [{key: value for key, value in group.items() if key not in ("params", "param_names")} for group in groups]
    return [{key: one.clone() if torch.is_tensor(one) else one for key, one in group.items()} for group in kept]


@dataclass(frozen=True, slots=True)
class ScriptSetup:
    """What a restore from disk needs to know beyond the StateOwner interface."""

    settings: InitialSettings
    objects: Mapping[str, Any]
    """The objects whose state dicts are in the metadata under "user"."""
    initial_weight: Callable[[Entry], torch.Tensor | None]
    """Returns the script's own value of a frozen weight, or None if its initialization was skipped."""
    unset_buffers: Collection[str] = ()
    """Buffers that are None, and therefore not among the entries."""
    implicit: Collection[str] = ()
    """The objects that Holdfast has found by itself. A checkpoint omits them while their state is empty."""
    modules: Mapping[str, torch.nn.Module] = field(default_factory=dict)
    split_tensors: Collection[str] = ()
    split_modules: Collection[str] = ()
    """The names of the tensors, and with a Trainer's `model` of the modules with extra state, in all stages."""
    other_objects: Collection[str] = ()
    """The names of the objects that any of a script's stages protects."""
    optimizers: Mapping[str, int] = field(default_factory=lambda: {OPTIMIZER: 0})
    """The number of groups of each optimizer. 0 stands for all of the owner's."""
