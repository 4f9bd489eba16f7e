"""Tied weights: each layer gets its own copy of a shared parameter, and all copies stay equal.

    layers    [ embedding | block | block | head ]     the same Parameter, or the same module listed again
    a Tie        (0, "w")                  (3, "w")     every occurrence (`place`) of one parameter, in order

Each place has its own gradient, which is summed over microbatches before it is added to those of the other places
(pipeline/tied_gradients.py). The sum is therefore bit-identical wherever the places are. Places on the same rank share
their memory, optimizer state and update. Each place has its own buffers, such as batch-norm statistics.

Invariant: all copies start with the first place's value and receive the same gradients. When ranks join,
trainer/agreement.py verifies that the copies also have the same optimizer settings.
"""

import copy
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import torch
from torch import nn

from holdfast.proto.errors import ConfigError

from ...base.state.inspection import living
from ..parameters.placeholders import is_absent, set_data
from .optimizers import SAME
from .state import Key, LayerSpec, build_layer, make_layer, one_line


@dataclass(frozen=True, slots=True, order=True)
class Tie:
    """One tied parameter, as the ordered list of its places: (layer, path in the layer's module)."""

    places: tuple[Key, ...]

    @property
    def names(self) -> list[str]:
        """The places as state tensor names: "LAYER.PATH"."""
        return [f"{layer}.{name}" for layer, name in self.places]


# ---- finding ties -----------------------------------------------------------------------------------------------


def find_ties(layers: Sequence[LayerSpec], modules: Mapping[int, nn.Module]) -> tuple[Tie, ...]:
    """Find shared Parameters, and ties that a layer declares with `holdfast_ties = {"name": (layer, "name")}`.

    Declarations are read from all layers passed as modules, from hosted layers, and from attributes of layer functions.
    agree() merges the findings of all ranks.
    """
    found: list[tuple[Key, ...]] = []
    owners: dict[int, Key] = {}
    for index, layer in enumerate(layers):
        source = modules.get(index, layer)
        declared = getattr(layer, "holdfast_ties", None) or getattr(source, "holdfast_ties", None) or {}
        found += [((int(other), str(there)), (index, name)) for name, (other, there) in declared.items()]
        if isinstance(layer, nn.Module):
            for name, parameter in layer.named_parameters():
                one = id(getattr(parameter, SAME, parameter))  # an earlier trainer may have separated them
                found.append((owners.setdefault(one, (index, name)), (index, name)))
    return join_ties(found)


def join_ties(found: Iterable[Iterable[Key]]) -> tuple[Tie, ...]:
    """Merge overlapping sets of places into one Tie per parameter."""
    groups: dict[Key, set[Key]] = {}
    for names in found:
        merged = set(names).union(*(groups.get(name, ()) for name in names))
        groups.update(dict.fromkeys(merged, merged))
    return tuple(sorted({Tie(tuple(sorted(merged))) for merged in groups.values() if len(merged) > 1}))


def agree(reports: Iterable[Iterable[Sequence[str]]], trained: Iterable[Iterable[str]]) -> tuple[Tie, ...]:
    """Return the job's ties, given the names of each rank's ties and trainable parameters.

    Frozen ties are omitted. Raises ConfigError if a parameter is trainable at only some of its places.
    """
    split = [[name.partition(".") for name in names] for found in reports for names in found]
    known, ties = {name for names in trained for name in names}, []
    for tie in join_ties([(int(layer), path) for layer, _, path in names] for names in split):
        frozen, moving = (sorted(name for name in tie.names if (name in known) is there) for there in (False, True))
        if frozen and moving:
            raise ConfigError(f"{moving[0]} and {frozen[0]} are one parameter, but requires_grad is set for one only")
        ties += [tie] if moving else []
    return tuple(ties)


# ---- building layers --------------------------------------------------------------------------------------------


def separate(layers: Sequence[LayerSpec], modules: dict[int, nn.Module]) -> None:
    """Give each layer its own copies of the modules and Parameters that it shares with an earlier layer, in `modules`.

    Otherwise autograd would add the gradients of two places in an order that depends on the layout. Frozen parts stay
    shared. A new Parameter shares the original's memory and attributes.

    Raises:
        ConfigError: A module cannot be copied, or a layer function returns a module that another layer also has. A rank
            that calls only one of the functions could not detect that tie.
    """
    taken: dict[int, int] = {}
    for layer, module in sorted(modules.items()):
        shared = {id(part) for part in _parts(module)} & taken.keys()
        made = [u for u in (layer, *(taken[part] for part in shared)) if not isinstance(layers[u], nn.Module)]
        if shared and made:
            raise _not_made(made[0], layer, min(taken[part] for part in shared))
        if shared:
            try:
                modules[layer] = _separated(module, shared)
            except (RuntimeError, TypeError, ValueError) as error:
                raise ConfigError(
                    f"layer {layer} shares a module with an earlier layer, and it cannot be copied: {one_line(error)}"
                ) from error
        taken |= dict.fromkeys([id(part) for part in _parts(modules[layer])], layer)


def reunite(ties: Iterable[Tie], modules: Mapping[int, nn.Module]) -> None:
    """Undo separate() for Parameters, so that any remaining place has the object that the script may refer to."""
    for tie in ties:
        here = [(modules[layer], path) for layer, path in tie.places if layer in modules]
        for module, path in here[1:]:
            first, own = here[0][0].get_parameter(here[0][1]), module.get_parameter(path)
            if getattr(own, SAME, own) is getattr(first, SAME, first):
                for part in module.modules():
                    part._parameters.update({name: first for name, one in part._parameters.items() if one is own})


def reject_hidden_ties(
    layers: Sequence[LayerSpec], modules: Mapping[int, nn.Module], before: Collection[int], seed: int
) -> None:
    """Raise ConfigError if a hosted layer function returns a weight that a layer on another rank also has.

    No rank could detect such a tie otherwise. `before` contains the id() of every Parameter that existed before the
    functions were called. The other layers are built, once each, only if a function returned one of those Parameters or
    something that another module also contains.
    """
    made = {index: module for index, module in modules.items() if not isinstance(layers[index], nn.Module)}
    given = {id(p): index for index, module in made.items() for p in module.parameters() if p.requires_grad}
    if not given or (given.keys().isdisjoint(before) and not _in_others(made.values(), given)):
        return
    for index, layer in enumerate(layers):
        if index not in modules:
            other = layer if isinstance(layer, nn.Module) else make_layer(layer, index, seed, torch.device("cpu"))
            for maker in {given[id(parameter)] for parameter in other.parameters() if id(parameter) in given}:
                raise _not_made(maker, max(index, maker), min(index, maker))


def _in_others(made: Iterable[nn.Module], given: Collection[int]) -> bool:
    """Whether any module outside of `made` contains one of their submodules or parameters."""
    inside = {id(part) for module in made for part in module.modules()}
    others = [vars(module) for module in living(nn.Module) if id(module) not in inside]
    held = [part for other in others for kind in ("_parameters", "_modules") for part in other.get(kind, {}).values()]
    return any(id(part) in given or id(part) in inside for part in held)


def _not_made(maker: int, later: int, earlier: int) -> ConfigError:
    return ConfigError(
        f"layer {later} shares weights with layer {earlier}, and the function of layer {maker} did not create them: "
        "list the modules themselves, or declare holdfast_ties"
    )


def _parts(module: nn.Module) -> list[nn.Module | nn.Parameter]:
    """Return the parts that two layers must not share: trainable parameters, and modules with those or with buffers."""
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
    # `own` is deepcopy's memo, so only shared modules are copied, and aliases within a layer are preserved.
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
    """Set every hosted copy to the first place's initial value. Returns which copies share the memory of which place.

    With `one_memory`, all copies on this rank share the memory of the first of them. If `filled` is false, the value
    may be uninitialised. Raises ConfigError if a declared tie joins parameters of different shapes or dtypes.
    """
    same: dict[Key, Key] = {}
    built: dict[int, nn.Module] = {}
    build = partial(build_layer, seed=seed, device=device, filled=filled)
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
                raise ConfigError(f"{_name(place)} is tied to {_name(first)}, which has a different shape or dtype")
            if place == here[0]:
                if parameter.data_ptr() != value.data_ptr():
                    parameter.data.copy_(value)
            elif one_memory:
                set_data(parameter, None if is_absent(owner) else owner.data)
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
