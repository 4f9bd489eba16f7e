"""Decides which classes and attributes belong to the user's program, as opposed to a framework or another library.

A framework's own attributes are restored by its integration. Those of other libraries, such as a tracker's client,
describe the process that they are in, and must not be carried into another.
"""

import dis
import sys
from argparse import Namespace
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache, lru_cache
from itertools import pairwise
from types import CodeType, FunctionType, SimpleNamespace
from typing import Any, Final

from torch import nn

from holdfast.proto.trace import IN_LIBRARY

from ..compat.library import methods_of
from ..compat.own_code import is_installed, is_own, module_value
from ..state.inspection import all_items, attributes_of, is_of, set_attribute
from .parts import MODULE_INTERNALS, is_plain, transient_buffers
from .walk import Place

NAMESPACES: Final = (SimpleNamespace, Namespace)
"""Their attributes count as those of the object that holds them."""
_FRAMEWORKS: Final = (
    *("builtins.", "torch.", "torchmetrics.", "transformers.", "accelerate.", "peft.", "trl.trainer.", "deepspeed."),
    *("lightning.", "lightning_fabric.", "pytorch_lightning.", "holdfast.runtime.", "holdfast.lightning."),
)
_LAYERS: Final = ("torch.nn.", "torch.ao.", "transformers.", "peft.")
_SET_BY_HOLDFAST: Final = frozenset({"eval_on_start", "ignore_data_skip"})


@dataclass(frozen=True, slots=True)
class Program:
    """The user's code: the modules that are not installed, and `packages`, which define the trainer or its model."""

    packages: frozenset[str] = frozenset()

    def defines(self, definition: Any) -> bool:
        """Whether this function, or this class or one of its bases, is the program's."""
        if is_of(definition, type):
            return any(map(self._has_module, _other_modules(definition)))
        return not of_framework(definition) and self._has_module(str(definition.__module__))

    def owns(self, value: object) -> bool:
        """Whether the attributes of an object that the program holds are its state."""
        return type(value) in NAMESPACES or self.defines(type(value))

    def classes_of(self, value: object) -> list[type]:
        """Those among the value's class and its bases that are the program's."""
        return [base for base in type(value).__mro__ if not of_framework(base) and self._has_module(base.__module__)]

    def _has_module(self, name: str) -> bool:
        return is_own(name) or name.partition(".")[0] in self.packages


def of_framework(definition: object) -> bool:
    """Whether one of the frameworks defines this class or function."""
    return f"{getattr(definition, '__module__', 'builtins')}.".startswith(_FRAMEWORKS)


@lru_cache(4096)
def _other_modules(kind: type) -> tuple[str, ...]:
    """The modules of those classes of `kind` that no framework defines. FSDP2 puts its own class before the user's."""
    return tuple(str(base.__module__) for base in kind.__mro__ if not of_framework(base))


def packages_of(kind: type) -> set[str]:
    """The packages other than the frameworks that define this class and its bases."""
    return {name.partition(".")[0] for name in _other_modules(kind)} - sys.stdlib_module_names


def assigned_by(kinds: Iterable[type]) -> frozenset[str]:
    """The names X for which a method of these classes has `self.X = ...`."""
    return frozenset[str]().union(*(assigned_in(code) for kind in kinds for code in methods_of(kind)))


@cache
def assigned_in(code: CodeType) -> frozenset[str]:
    """The names X for which this code has `self.X = ...`."""
    if dis.opmap["STORE_ATTR"] not in code.co_code[::2]:  # Most methods assign nothing, and disassembling is slow.
        return frozenset()
    instructions = (instruction for instruction in dis.get_instructions(code) if instruction.opname != "EXTENDED_ARG")
    names = set()
    for load, store in pairwise(instructions):
        # One instruction may load two variables.
        target = load.argval[-1] if type(load.argval) is tuple and load.argval else load.argval
        if store.opname == "STORE_ATTR" and target == "self":
            names.add(store.argval)
    return frozenset(names)


@lru_cache(4096)
def names_of_framework(kind: type) -> frozenset[str]:
    """The attributes that the base classes from a framework assign, and the methods, which frameworks replace."""
    bases = [base for base in kind.__mro__ if not packages_of(base)]
    names = {name for base in kind.__mro__ for name, member in vars(base).items() if type(member) is FunctionType}
    if issubclass(kind, nn.Module):  # The settings of a layer are the user's to change.
        bases = [base for base in bases if not base.__module__.startswith(_LAYERS)]
        names |= MODULE_INTERNALS
    return assigned_by(bases).union(names)


@lru_cache(4096)
def names_of_class(kind: type) -> frozenset[str]:
    """The attributes that a class assigns or defines. Any other one has been added from outside."""
    return assigned_by([kind]).union(*map(vars, kind.__mro__))


def is_editable(module: str) -> bool:
    """An installed package that runs with -m is searched as the program, but its user still cannot change it."""
    return is_own(module) and (module == "__main__" or not is_installed(str(module_value(module, "__file__"))))


def _is_librarys(holder: object, key: str) -> bool:
    """Whether an installed package keeps this attribute, so that the user cannot change how it is stored."""
    if is_of(holder, (type, FunctionType)):
        return not is_editable(holder.__module__)
    bases = type(holder).__mro__
    own = [base for base in bases if is_editable(base.__module__)]
    installed = [base for base in bases if not is_editable(base.__module__) and not _is_neutral(base)]
    if not installed or any(key in _assigned_without_bases(base) for base in own):
        return False
    if not own and key.startswith("_"):
        return True
    return any(key in names_of_class(base) for base in installed)


def _may_hold_data(module: object, key: str) -> bool:
    """False for a private function, the wrapped model, and the buffers of a DeepSpeed engine, which is a trainer."""
    if str(type(module).__module__).startswith("deepspeed.runtime."):
        return False
    held = attributes_of(module)
    if key.startswith("_") and is_of(held.get(key), FunctionType):
        return False
    return not is_of(dict(all_items(held.get("_modules"))).get(key), nn.parallel.DistributedDataParallel)


@lru_cache(4096)
def _assigned_without_bases(kind: type) -> frozenset[str]:
    methods = set(methods_of(kind)).difference(*map(methods_of, kind.__bases__))
    return frozenset[str]().union(*map(assigned_in, methods))


def _is_neutral(kind: type) -> bool:
    """These classes only hold what their user assigns."""
    module = str(kind.__module__)
    return module.startswith(("torch.nn.modules.", "holdfast.")) or module.partition(".")[0] in sys.stdlib_module_names


def owner_mark(holder: object, *keys: str, in_model: bool = True) -> str:
    """What follows the name of these attributes in a list of lost values. The data in a model gets no mark."""
    if in_model and is_of(holder, nn.Module) and any(_may_hold_data(holder, key) for key in keys):
        return ""
    return IN_LIBRARY if all(_is_librarys(holder, key) for key in keys) else ""


def place_mark(place: Place) -> str:
    """Like owner_mark(). The attributes of a namespace count as the attribute that holds it."""
    while type(place.holder) in NAMESPACES and place.parent is not None:
        place = place.parent
    if is_editable(type(place.value).__module__):
        return ""
    return owner_mark(place.holder, place.key, in_model=_is_in_model(place))


def _is_in_model(place: Place) -> bool:
    """Whether only modules and containers lead to it from a protected module, unlike to a callback's copy of one."""
    outer = place.parent
    if outer is None:
        return place.covered
    return is_of(outer.value, (nn.Module, dict, list, tuple)) and _is_in_model(outer)


def own_attributes(thing: object) -> dict[str, Any]:
    """The attributes that the program has added to an object, including a module's non-persistent buffers."""
    found = attributes_of(thing)
    found |= dict(sorted(transient_buffers(found).items()))
    kind: type = type(thing)
    theirs = names_of_framework(kind)
    return {name: value for name, value in found.items() if name not in theirs}


def settings_of(thing: object) -> dict[str, Any]:
    """The public scalars of a framework's object, such as the arguments of a Trainer."""
    ignored = _SET_BY_HOLDFAST | MODULE_INTERNALS
    found = {name: value for name, value in vars(thing).items() if is_plain(value) and name[0] != "_"}
    return {name: value for name, value in found.items() if name not in ignored}


def assign(thing: Any, name: str, value: object) -> None:
    """Set one of own_attributes(), without running the object's code."""
    if is_of(thing, nn.Module) and name in thing._buffers:
        thing._buffers[name] = value
    else:
        set_attribute(thing, name, value)
