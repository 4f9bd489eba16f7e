"""One parameter in several layers: every layer has it as its own, and all of them stay equal.

    layers    [ embedding | block | block | head ]     the same Parameter, or the same module listed again
    a Tie        (0, "w")                  (3, "w")     every place of one parameter, in order
    a step         g0  ◀──────────────────   g3         gradients are added up from the last place to the first,
                   Σ   ──────────────────▶   Σ          as backward goes; the sum comes back to all

Each place has a gradient of its own, which is summed over microbatches before it meets the others': so a sum has the
same bits wherever the places are. Those on one rank are one memory, one state of the optimizer and one update. What a
layer remembers of its inputs (buffers, as a batch norm's averages) is each place's own. The sum is in
pipeline/tied_gradients.py. Invariant: copies begin with the first place's value and get the same
gradients; that they are updated alike is seen when ranks join (engine.py).
"""

from __future__ import annotations

import copy
import gc
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import nn

from holdfast.proto.errors import ConfigError

from .state import SAME, Key, LayerSpec, build_unit, make_layer, one_line


@dataclass(frozen=True, slots=True, order=True)
class Tie:
    """One parameter, by all its names (unit, path in its module) in order."""

    places: tuple[Key, ...]

    @property
    def names(self) -> list[str]:
        """As tensors of the state are named, "unit.path"."""
        return [f"{unit}.{name}" for unit, name in self.places]


# ---- which there are --------------------------------------------------------------------------------------------


def find_ties(layers: Sequence[LayerSpec], modules: Mapping[int, nn.Module]) -> tuple[Tie, ...]:
    """Those by a shared Parameter, and those that a layer declares (`holdfast_ties = {"name": (unit, "name")}`).

    Declarations are read from every layer given as a module and from the hosted ones; a function that makes a layer may
    carry the attribute too. Ranks tell each other what they found (join_ties).
    """
    found: list[tuple[Key, ...]] = []
    owners: dict[int, Key] = {}
    for unit, layer in enumerate(layers):
        source = modules.get(unit, layer)
        declared = getattr(layer, "holdfast_ties", None) or getattr(source, "holdfast_ties", None) or {}
        found += [((int(other), str(there)), (unit, name)) for name, (other, there) in declared.items()]
        if isinstance(layer, nn.Module):
            for name, parameter in layer.named_parameters():
                one = id(getattr(parameter, SAME, parameter))  # an earlier trainer may have separated them
                found.append((owners.setdefault(one, (unit, name)), (unit, name)))
    return join_ties(found)


def join_ties(found: Iterable[Iterable[Key]]) -> tuple[Tie, ...]:
    """Names of the same parameter, some at a time, as one tie for each parameter: what overlaps is one."""
    groups: dict[Key, set[Key]] = {}
    for names in found:
        whole = set(names).union(*(groups.get(name, ()) for name in names))
        groups.update(dict.fromkeys(whole, whole))
    return tuple(sorted({Tie(tuple(sorted(whole))) for whole in groups.values() if len(whole) > 1}))


def agree(told: Iterable[Iterable[Sequence[str]]], trained: Iterable[Iterable[str]]) -> tuple[Tie, ...]:
    """The ties of a job, from those that each rank found and the parameters that each trains, by name.

    Frozen ones are left out. Raises ConfigError if a parameter is trained at some of its places only.
    """
    split = [[name.partition(".") for name in names] for found in told for names in found]
    known, ties = {name for names in trained for name in names}, []
    for tie in join_ties([(int(unit), path) for unit, _, path in names] for names in split):
        frozen, moving = (sorted(name for name in tie.names if (name in known) is there) for there in (False, True))
        if frozen and moving:
            raise ConfigError(f"{moving[0]} and {frozen[0]} are one parameter, but requires_grad is set for one only")
        ties += [tie] if moving else []
    return tuple(ties)


# ---- at the start -----------------------------------------------------------------------------------------------


def separate(layers: Sequence[LayerSpec], modules: dict[int, nn.Module]) -> None:
    """Give each layer its own modules and Parameters where it shares them with an earlier one. `modules` is updated.

    Two places of one Parameter would add their gradients in an order that depends on what a rank hosts. What is frozen
    stays shared. A new Parameter has the old one's memory and attributes. Raises ConfigError for what cannot be copied,
    and for functions that give a module which another layer has: a rank that calls one of them only would not know.
    """
    taken: dict[int, int] = {}
    for unit, module in sorted(modules.items()):
        shared = {id(part) for part in _parts(module)} & taken.keys()
        made = [u for u in (unit, *(taken[part] for part in shared)) if not isinstance(layers[u], nn.Module)]
        if shared and made:
            raise _not_made(made[0], unit, min(taken[part] for part in shared))
        if shared:
            try:
                modules[unit] = _separated(module, shared)
            except (RuntimeError, TypeError, ValueError) as error:
                raise ConfigError(
                    f"layer {unit} shares a module with an earlier layer, and it cannot be copied: {one_line(error)}"
                ) from error
        taken |= dict.fromkeys([id(part) for part in _parts(modules[unit])], unit)


def reunite(ties: Iterable[Tie], modules: Mapping[int, nn.Module]) -> None:
    """Undo separate() for Parameters: any place that stays has the one that the script knows, and may look for."""
    for tie in ties:
        here = [(modules[unit], path) for unit, path in tie.places if unit in modules]
        for module, path in here[1:]:
            first, own = here[0][0].get_parameter(here[0][1]), module.get_parameter(path)
            if getattr(own, SAME, own) is getattr(first, SAME, first):
                for part in module.modules():
                    part._parameters.update({name: first for name, one in part._parameters.items() if one is own})


def living(kind: type) -> list[Any]:
    """Every such object of this process.

    Objects refer to their class. gc.get_objects() would give tuples too that another thread is still filling, which
    then fails there: a session's first connection, which imports, would be lost, and the job wait for its rank.
    """
    kinds: list[type] = [kind]
    for one in kinds:
        below: list[type] = type.__subclasses__(one)
        kinds += [other for other in below if other not in kinds]
    return [thing for thing in gc.get_referrers(*kinds) if issubclass(type(thing), kind)]


def refuse_parts(
    layers: Sequence[LayerSpec], modules: Mapping[int, nn.Module], before: Collection[int], seed: int
) -> None:
    """Raise ConfigError if a function here gives a weight that another rank has too: a tie that none can see.

    `before`: id() of every Parameter that lived before the functions of `modules` were called. Functions that make
    their layers give nothing of that, and nothing that another module has: only where that is not so, the other layers
    are looked at, each made once.
    """
    made = {unit: module for unit, module in modules.items() if not isinstance(layers[unit], nn.Module)}
    given = {id(p): unit for unit, module in made.items() for p in module.parameters() if p.requires_grad}
    if not given or (given.keys().isdisjoint(before) and not _in_others(made.values(), given)):
        return
    for unit, layer in enumerate(layers):
        if unit not in modules:
            other = layer if isinstance(layer, nn.Module) else make_layer(layer, unit, seed, torch.device("cpu"))
            for maker in {given[id(parameter)] for parameter in other.parameters() if id(parameter) in given}:
                raise _not_made(maker, max(unit, maker), min(unit, maker))


def _in_others(made: Iterable[nn.Module], given: Collection[int]) -> bool:
    """Whether a module outside of these has a part of them."""
    inside = {id(part) for module in made for part in module.modules()}
    others = [vars(module) for module in living(nn.Module) if id(module) not in inside]
    held = [part for other in others for kind in ("_parameters", "_modules") for part in other.get(kind, {}).values()]
    return any(id(part) in given or id(part) in inside for part in held)


def _not_made(maker: int, later: int, earlier: int) -> ConfigError:
    return ConfigError(
        f"layer {later} has weights that layer {earlier} has too, and the function that gives layer {maker} did not "
        "make them: list the modules themselves, or declare holdfast_ties"
    )


def _parts(module: nn.Module) -> list[nn.Module | nn.Parameter]:
    """What no two layers may share: trained parameters, and modules that have some, or buffers."""
    trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
    return [*trained, *(part for part in module.modules() if _has_state(part))]


def _has_state(module: nn.Module) -> bool:
    return any(p.requires_grad for p in module.parameters()) or next(module.buffers(), None) is not None


def _separated(module: nn.Module, shared: set[int]) -> nn.Module:
    parts: list[nn.Module | nn.Parameter] = [*module.modules(), *module.parameters()]
    own = {id(part): part for part in parts if id(part) not in shared}
    for parameter in module.parameters():
        if id(parameter) in shared:
            own[id(parameter)] = fresh = nn.Parameter(parameter.detach())
            parameter.__dict__.setdefault(SAME, object())
            fresh.__dict__.update(parameter.__dict__)
    # What is in `own` stands for itself: only shared modules are copied, and names inside a layer stay aliases.
    if id(module) in shared:
        return copy.deepcopy(module, own)
    for part in [part for part in module.modules() if id(part) not in shared]:
        for name, value in [*part._modules.items(), *part._parameters.items()]:
            if id(value) in shared:
                setattr(part, name, copy.deepcopy(value, own))
    return module


def equalise(
    ties: Iterable[Tie],
    layers: Sequence[LayerSpec],
    modules: Mapping[int, nn.Module],
    seed: int,
    device: torch.device,
    *,
    one_memory: bool,
    filled: bool = True,
) -> dict[Key, Key]:
    """Give every hosted copy the first place's initial value; which copies have the memory of which.

    `one_memory`: copies on this rank are to have the memory of the first of them. `filled` False: any value will do.
    Raises ConfigError for a declared tie between things that are not alike.
    """
    same: dict[Key, Key] = {}
    built: dict[int, nn.Module] = {}
    build = partial(build_unit, seed=seed, device=device, filled=filled)
    for tie in ties:
        first, here = tie.places[0], [place for place in tie.places if place[0] in modules]
        if not here:
            continue
        if first[0] not in modules and first[0] not in built:
            layer = layers[first[0]] if 0 <= first[0] < len(layers) else nn.Module()
            built[first[0]] = layer if isinstance(layer, nn.Module) else build(layer, first[0])
        value = _parameter(built | dict(modules), first, tie).detach()
        owner = _parameter(modules, here[0], tie)
        for place in here:
            parameter = _parameter(modules, place, tie)
            if (parameter.shape, parameter.dtype) != (value.shape, value.dtype):
                raise ConfigError(f"{_name(place)} is tied to {_name(first)}, which has another shape or type")
            if place == here[0]:
                if parameter.data_ptr() != value.data_ptr():
                    parameter.data.copy_(value)
            elif one_memory:
                parameter.data = owner.data
                same[place] = here[0]
            else:
                parameter.data = value.to(device, copy=True)
    return same


def _parameter(modules: Mapping[int, nn.Module], place: Key, tie: Tie) -> nn.Parameter:
    try:
        return modules[place[0]].get_parameter(place[1])
    except AttributeError:
        others = ", ".join(_name(other) for other in tie.places if other != place)
        raise ConfigError(f"{others} is tied to {_name(place)}, and there is no such parameter") from None


def _name(place: Key) -> str:
    return f"{place[0]}.{place[1]}"
