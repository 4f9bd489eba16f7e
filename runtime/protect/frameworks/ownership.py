"""Decides which attributes belong to the user's program, as opposed to a framework or another library.

A framework's own attributes are restored by its integration. Those of other libraries, such as a tracker's client,
describe the process that they are in, and must not be carried into another.
"""

from __future__ import annotations

import dis
import sys
import sysconfig
from argparse import Namespace
from collections import OrderedDict
from collections.abc import Collection
from functools import cache
from itertools import pairwise
from types import CodeType, FunctionType, SimpleNamespace
from typing import Any, Final

from torch import nn

from ...base.compat.library import methods_of
from ...base.state.inspection import attributes_of, is_of, set_attribute
from ...base.trace.objects import ZERO_COUNTERS
from .plain_values import SCALARS
from .save_hooks import HookVariables

_FRAMEWORKS: Final = (
    *("builtins.", "torch.", "torchmetrics.", "transformers.", "accelerate.", "peft.", "trl.trainer.", "deepspeed."),
    *("lightning.", "lightning_fabric.", "pytorch_lightning.", "holdfast.runtime.", "holdfast.lightning."),
)
_SET_BY_TORCH: Final = frozenset((*vars(nn.Module()), *ZERO_COUNTERS))
_SET_BY_HOLDFAST: Final = frozenset({"eval_on_start", "ignore_data_skip"})


def of_framework(definition: Any) -> bool:
    """Whether one of the frameworks defines this class or function."""
    return f"{getattr(definition, '__module__', 'builtins')}.".startswith(_FRAMEWORKS)


@cache
def _other_bases(kind: type) -> list[type]:
    """The classes of `kind` that no framework defines or inherits from. FSDP2 puts its own class before the user's."""
    return [base for base in kind.__mro__ if not of_framework(base) and base.__module__ not in ("abc", "typing")]


def packages_of(kind: type) -> set[str]:
    """The packages other than the frameworks that define this class and its bases."""
    return {base.__module__.partition(".")[0] for base in _other_bases(kind)} - sys.stdlib_module_names


@cache
def _is_local(kind: type) -> bool:
    """Whether the class or a base is defined outside the standard library and the installed packages."""
    files = [getattr(sys.modules.get(base.__module__), "__file__", None) for base in _other_bases(kind)]
    standard = sysconfig.get_path("stdlib")
    return any(file and "-packages/" not in file and not file.startswith(standard) for file in files)


def of_program(kind: type, packages: Collection[str]) -> bool:
    """Whether the program defines this class. An installed program consists of `packages`."""
    return kind in (SimpleNamespace, Namespace) or _is_local(kind) or not packages_of(kind).isdisjoint(packages)


@cache
def _assigned_by(kind: type) -> frozenset[str]:
    """The names X for which a method has `self.X = ...`. Python 3.13 may load two variables with one instruction."""
    pairs = (pair for code in methods_of(kind) for pair in pairwise(_instructions(code)))
    stores = ((load.argval, store.argval) for load, store in pairs if store.opname == "STORE_ATTR")
    return frozenset(name for target, name in stores if (target[-1] if type(target) is tuple else target) == "self")


def _instructions(code: CodeType) -> list[dis.Instruction]:
    return [instruction for instruction in dis.get_instructions(code) if instruction.opname != "EXTENDED_ARG"]


@cache
def _names_of_framework(kind: type) -> frozenset[str]:
    """The attributes that the base classes from a framework assign, and the methods, which frameworks replace."""
    bases = [base for base in kind.__mro__ if not packages_of(base)]
    if issubclass(kind, nn.Module):  # The settings of a layer are the user's to change.
        bases = [base for base in bases if not base.__module__.startswith("torch.nn.")]
    nearest = [base for base in bases if not any(base in other.__mro__[1:] for other in bases)]
    methods = frozenset(
        name for base in kind.__mro__ for name, member in vars(base).items() if type(member) is FunctionType
    )
    return methods.union(*map(_assigned_by, nearest), _SET_BY_TORCH if issubclass(kind, nn.Module) else ())


def own_attributes(thing: Any) -> dict[str, Any]:
    """The attributes that the program has added to an object, including a module's non-persistent buffers."""
    if type(thing) is HookVariables:
        return thing.values()
    found = attributes_of(thing)
    if "_non_persistent_buffers_set" in found and type(thing._buffers) in (dict, OrderedDict):  # Not TorchScript.
        found |= {name: thing._buffers.get(name) for name in sorted(thing._non_persistent_buffers_set)}
    kind: type = type(thing)
    theirs = _names_of_framework(kind)
    return {name: value for name, value in found.items() if name not in theirs}


def settings_of(thing: Any) -> dict[str, Any]:
    """The public scalars of a framework's object, such as the arguments of a Trainer."""
    ignored = _SET_BY_HOLDFAST | _SET_BY_TORCH
    found = {name: value for name, value in vars(thing).items() if type(value) in SCALARS and name[0] != "_"}
    return {name: value for name, value in found.items() if name not in ignored}


def assign(thing: Any, name: str, value: Any) -> None:
    """Set one of own_attributes(), without running the object's code."""
    if type(thing) is HookVariables:
        thing.assign(name, value)
    elif is_of(thing, nn.Module) and name in thing._buffers:
        thing._buffers[name] = value
    else:
        set_attribute(thing, name, value)
