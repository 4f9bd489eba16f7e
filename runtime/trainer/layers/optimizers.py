"""Calls the script's optimizer and scheduler functions. Several optimizers, or their schedulers, look like one.

Under ZeRO and tensor parallelism, these functions see complete shapes and attributes, but no reliable values.
"""

import itertools
from collections.abc import Callable, Collection, Iterator, Mapping, MutableMapping, Sequence
from typing import Any, Final

import torch
from torch import nn
from torch.optim import Optimizer

from holdfast.ckpt.scheduler_state import OF_GROUPS, merge_scheduler
from holdfast.proto.errors import ConfigError

from ...base.state.optimizer_wrappers import state_holders, state_of

SAME: Final = "holdfast_same"
"""An attribute that holds the same marker object on all copies of one tied Parameter (tied_weights.py)."""
Names = Mapping[nn.Parameter, str]


class NamedParameters(list[nn.Parameter]):
    """The argument of the optimizer function: a list of this rank's trainable parameters that also has their names."""

    def __init__(self, names: Mapping[nn.Parameter, str]) -> None:
        super().__init__(names)
        self._names = names

    def named_parameters(self) -> list[tuple[str, nn.Parameter]]:
        """Return (name, parameter) pairs, with the model's own names, or "LAYER.NAME" for a list of layers."""
        return [(self._names[parameter], parameter) for parameter in self]


MakeOptimizer = Callable[[NamedParameters], Optimizer | Sequence[Optimizer]]


def parameters_of(optimizer: Optimizer) -> list[nn.Parameter]:
    """Return the parameters of all groups."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


class Optimizers(Optimizer):
    """A view of the groups and the state of several optimizers, or of a wrapper such as Lookahead.

    Steps and hooks belong to the `members`.
    """

    def __init__(self, members: Sequence[Optimizer], *, is_listed: bool) -> None:
        """`is_listed` means that the script's function has returned a list or a tuple."""
        self.members = list(members)
        self.is_listed = is_listed
        self.defaults = {}
        self.state: Any = _States(self.members)

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        """The current groups: load_state_dict() replaces those of a member."""
        return [group for member in self.members for group in member.param_groups]


class _States(MutableMapping[Any, Any]):
    """Stores a parameter's state in the optimizer that updates it."""

    def __init__(self, members: Sequence[Optimizer]) -> None:
        self._members = members
        self._homes: dict[Any, Optimizer] = {}
        self._joined = {member: state_of(member) for member in members if len(state_holders(member)) > 1}

    def _table(self, member: Optimizer) -> MutableMapping[Any, Any]:
        return self._joined.get(member, member.state)

    def _table_of(self, key: Any) -> MutableMapping[Any, Any]:
        if key not in self._homes:  # ZeRO replaces the parameters after the optimizers are created.
            self._homes = {p: one for one in self._members for p in (*self._table(one), *parameters_of(one))}
        return self._table(self._homes[key])

    def __contains__(self, key: object) -> bool:
        return any(key in self._table(member) for member in self._members)

    def pop(self, key: Any, *default: Any) -> Any:
        """Indexing never raises KeyError, on which the inherited method relies."""
        return (self._table_of(key) if key in self else {}).pop(key, *default)

    def get(self, key: Any, default: Any = None) -> Any:
        """Unlike indexing, this does not create a state."""
        return self._table_of(key)[key] if key in self else default

    def __getitem__(self, key: Any) -> Any:
        return self._table_of(key)[key]

    def __setitem__(self, key: Any, value: Any) -> None:
        self._table_of(key)[key] = value

    def __delitem__(self, key: Any) -> None:
        del self._table_of(key)[key]

    def __iter__(self) -> Iterator[Any]:
        return (key for member in self._members for key in self._table(member))

    def __len__(self) -> int:
        return sum(len(self._table(member)) for member in self._members)


def members_of(optimizer: Optimizer | None) -> list[Optimizer]:
    """Return the script's own optimizers, in its order."""
    if optimizer is None:
        return []
    return optimizer.members if isinstance(optimizer, Optimizers) else [optimizer]


def classes_of(optimizer: Optimizer | None) -> str:
    """Name the classes for a checkpoint."""
    return " and ".join(f"{type(member).__module__}.{type(member).__qualname__}" for member in members_of(optimizer))


def make_optimizer(make: MakeOptimizer, names: Names, elsewhere: Callable[[], Names]) -> Optimizer:
    """Create the optimizer of the parameters in `names`. Raises ConfigError, or what the script's function raises.

    An optimizer rejects an empty list, which it gets if a stage has no parameter for it. The function is then called
    again with the parameters of the other stages too, which `elsewhere` returns.
    """
    try:
        made: Any = make(NamedParameters(names))
    except ValueError, AssertionError:
        if not (others := elsewhere()):
            raise
        made = make(NamedParameters({**others, **names}))
    several = isinstance(made, (list, tuple))
    members = made if several else [made]
    for member in members:
        if not isinstance(member, Optimizer):
            raise ConfigError(f"the optimizer function must return a torch optimizer, got {type(member).__qualname__}")
        if not hasattr(member, "param_groups"):
            raise ConfigError(f"{type(member).__qualname__} has no param_groups: return the optimizer that it wraps")
        _restrict(member, names)
    for first, second in itertools.combinations(members, 2):
        if both := {*parameters_of(first)} & {*parameters_of(second)}:
            raise ConfigError(f"{min(names[p] for p in both)} is in two optimizers: give each parameter to only one")
    is_plain = not several and len(state_holders(made)) == 1
    optimizer: Optimizer = made if is_plain else Optimizers(members, is_listed=several)
    _add_tied_copies(optimizer, names)
    if not parameters_of(optimizer):
        raise ConfigError("the optimizer has none of the parameters that its function was given")
    return optimizer


def _restrict(optimizer: Optimizer, given: Collection[nn.Parameter]) -> None:
    """The function may have used `model.parameters()`. Remove those that are frozen or trained by other ranks."""
    for parameter in {*parameters_of(optimizer)}.difference(given):
        state_of(optimizer).pop(parameter, None)
    for group in optimizer.param_groups:
        ours = [parameter in given for parameter in group["params"]]
        for key in group.keys() & {"params", "param_names"}:
            group[key] = list(itertools.compress(group[key], ours))


def _add_tied_copies(optimizer: Optimizer, given: Collection[nn.Parameter]) -> None:
    """With ZeRO-1 and shadows, each copy of a tied weight is updated separately, but the script knows only one."""
    grouped = {*parameters_of(optimizer)}
    for copy in (parameter for parameter in given if parameter not in grouped and SAME in vars(parameter)):
        for group in optimizer.param_groups:
            places = [at for at, other in enumerate(group["params"]) if vars(other).get(SAME) is vars(copy)[SAME]]
            if places:
                group["params"].append(copy)
                if "param_names" in group:
                    group["param_names"].append(group["param_names"][places[0]])
                break


def make_scheduler(make: Callable[[Optimizer], Any] | None, optimizer: Optimizer | None) -> Any:
    """Call the script's function once for each of its optimizers. Raises ConfigError."""
    if make is None or optimizer is None:
        return None
    made = {member: make(member) for member in members_of(optimizer)}
    if any(isinstance(scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau) for scheduler in made.values()):
        raise ConfigError("ReduceLROnPlateau needs a metric in step(): use a scheduler that needs no metric")
    is_listed = isinstance(optimizer, Optimizers) and optimizer.is_listed
    return Schedulers(made) if is_listed else next(iter(made.values()))


class Schedulers:
    """The scheduler, or None, of each of several optimizers.

    The state has an item for each parameter group, because ranks have different groups and optimizers, and a restore
    recombines their states by group (ckpt/scheduler_state.py).
    """

    def __init__(self, schedulers: Mapping[Optimizer, Any]) -> None:
        self._schedulers = schedulers
        self.last_epoch = 0

    def step(self) -> None:
        """Step every scheduler."""
        self.last_epoch += 1
        for scheduler in self._schedulers.values():
            if scheduler is not None:
                scheduler.step()

    def state_dict(self) -> dict[str, Any]:
        """Return the position, and for each group the state that its scheduler would have with only that group."""
        items = []
        for optimizer, scheduler in self._schedulers.items():
            state = None if scheduler is None else scheduler.state_dict()
            for index in range(len(optimizer.param_groups)):
                items.append(
                    {"optimizer": type(optimizer).__name__, "state": merge_scheduler({0: state}, [(0, index)])}
                )
        return {"last_epoch": self.last_epoch, OF_GROUPS: items}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the result of state_dict(). The item of an empty group may come from any optimizer."""
        self.last_epoch = state["last_epoch"]
        remaining = iter(state[OF_GROUPS])
        for optimizer, scheduler in self._schedulers.items():
            items = [next(remaining) for _ in optimizer.param_groups]
            ours = [at for at, item in enumerate(items) if item["optimizer"] == type(optimizer).__name__]
            used = [at for at in ours if optimizer.param_groups[at]["params"]] or ours
            states = {at: items[at]["state"] for at in used if items[at]["state"] is not None}
            if scheduler is not None and states:
                pairs = [(at if at in states else min(states), 0) for at in range(len(items))]
                scheduler.load_state_dict(merge_scheduler(states, pairs))
