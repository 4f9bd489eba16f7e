"""Finds the attributes that a layer's own code carries from one forward pass to the next, such as `self.calls += 1`.

The generators that forward() uses count too, and so do such attributes of the program's objects that it uses.

Invariant: the other attributes that such a method assigns count too, because one may describe another. A container
counts if the code changes it and reads it again, so that neither a log nor a cache grows every snapshot.
"""

import dis
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cache
from itertools import takewhile
from types import CodeType, FunctionType
from typing import Final

from torch import nn

from ...base.compat.library import methods_of
from ...base.objects.ownership import Program, assigned_in, packages_of
from ...base.objects.walk import reachable
from ...base.state.inspection import attributes_of
from ...base.state.plain_data import is_generator

_DEPTH: Final = 3
_FORWARD: Final = frozenset({"forward"})
_RUNNING_VALUES: Final = frozenset({"max", "min", "maximum", "minimum", "lerp"})
_ADDITIONS: Final = frozenset({"append", "appendleft", "extend", "insert"})
_ITEM_STORES: Final = frozenset({"STORE_SUBSCR", "STORE_SLICE"})
_LOOKUPS: Final = frozenset({"CONTAINS_OP", "POP_JUMP_IF_NONE", "POP_JUMP_IF_NOT_NONE"})
_Line = list[dis.Instruction]


def accumulators_in(module: object) -> list[str]:
    """The paths of those attributes, such as "calls" and "warmup.calls". A framework's layers have only caches."""
    program = Program(frozenset(packages_of(type(module))))
    return _paths_below(module, program, _FORWARD, _DEPTH)


def set_for_layers(script: Iterable[CodeType]) -> dict[str, bool]:
    """The attributes that this code assigns, and whether it computes each from its earlier value."""
    lines = [line for code in script for line in _lines_of(code)]
    updated = set[str]().union(*map(_updated_in, lines))
    return {step.argval: step.argval in updated for line in lines for step in line if step.opname == "STORE_ATTR"}


def is_used_by_forward(kind: type, name: str) -> bool:
    """Whether the forward pass of this class of modules names that attribute."""
    return name in _names_used(kind, _FORWARD)


def _paths_below(thing: object, program: Program, called: frozenset[str], depth: int) -> list[str]:
    kind: type = type(thing)
    if not depth or not program.defines(kind):
        return []
    paths = list(_accumulators_of(kind, program))
    used = _names_used(kind, called)
    for name, part in attributes_of(thing).items():
        if name in used and is_generator(part):
            paths.append(name)
        elif name in used and hasattr(part, "__dict__") and not isinstance(part, (nn.Module, type)):
            paths += [f"{name}.{path}" for path in _paths_below(part, program, used | {"__call__"}, depth - 1)]
    return paths


@cache
def _names_used(kind: type, called: frozenset[str]) -> frozenset[str]:
    """The names in `called`, and in the methods to which they lead."""
    methods = [code for code in methods_of(kind) if code.co_name != "__init__"]
    first = [code for code in methods if code.co_name in called]
    running = reachable(first, lambda caller: [code for code in methods if code.co_name in caller.co_names])
    return called.union(*(code.co_names for code in running))


@cache
def _accumulators_of(kind: type, program: Program) -> tuple[str, ...]:
    names: set[str] = set()
    forward = getattr(getattr(kind, "forward", None), "__code__", None)
    for base in filter(program.defines, kind.__mro__):
        for method in vars(base).values():
            while type(method) is FunctionType:
                names |= _carried_by(method.__code__, forward)
                method = vars(method).get("__wrapped__")
    return tuple(sorted(names))


def _lines_of(code: CodeType) -> list[_Line]:
    lines = defaultdict[int | None, _Line](list)
    for instruction in dis.get_instructions(code):
        lines[instruction.line_number].append(instruction)
    return list(lines.values())


def _carried_by(code: CodeType, forward: CodeType | None) -> set[str]:
    if code.co_name == "__init__" or "register_buffer" in code.co_names:  # The latter rebuilds a cache.
        return set()
    lines = _lines_of(code)
    carried = set[str]().union(*map(_updated_in, lines))
    if carried:
        carried |= assigned_in(code)
    return carried | _containers_in(lines, forward)


def _paths_in(line: _Line) -> Iterator[list[dis.Instruction]]:
    """The instructions of each expression `self.a.b`."""
    for at, step in enumerate(line):
        variable = step.argval[-1] if type(step.argval) is tuple and step.argval else step.argval
        if variable == "self" and (path := list(takewhile(lambda later: later.opname == "LOAD_ATTR", line[at + 1 :]))):
            yield path


def _updated_in(line: _Line) -> set[str]:
    """The attributes that a line computes from themselves, or changes with a method such as `add_()`."""
    read = {step.argval for step in line if step.opname == "LOAD_ATTR"}
    computes = any(step.opname == "BINARY_OP" and step.argrepr != "[]" for step in line)
    computes |= any(step.argval in _RUNNING_VALUES for step in line if type(step.argval) is str)
    stored = {step.argval for step in line if step.opname == "STORE_ATTR" and step.argval in read and computes}
    updated = set(stored)
    for path in _paths_in(line):
        if path[0].argval not in stored and (len(path) == 1 or path[1].argval in stored):  # `self.stats.calls += 1`
            updated |= {f"{path[0].argval}.{name}" for name in stored}
        if len(path) > 1 and path[-1].argval.endswith("_") and path[-1].argval[0] != "_":
            updated.add(path[0].argval)
    return updated


def _containers_in(lines: list[_Line], forward: CodeType | None) -> set[str]:
    """The attributes whose items these lines update, or write for themselves or for `forward` to read."""
    uses = _uses_in(lines)
    written = uses["added"] | (uses["stored"] - uses["looked up"])
    if written and forward is not None:
        uses["read"] |= _uses_in(_lines_of(forward))["read"]
    return uses["updated"] | (written & uses["read"])


def _uses_in(lines: list[_Line]) -> defaultdict[str, set[str]]:
    uses = defaultdict[str, set[str]](set)
    for line in lines:
        targets = {_column(step) for step in line if step.opname in _ITEM_STORES}
        paths = list(_paths_in(line))
        names = [path[0].argval for path in paths]
        is_augmented = any(step.opname == "BINARY_OP" and step.argrepr.endswith("=") for step in line)
        for name, path in zip(names, paths, strict=True):
            if len(path) == 1 and _column(path[0]) in targets:
                uses["updated" if is_augmented or names.count(name) > 1 else "stored"].add(name)
            elif len(path) == 2 and path[1].argval in _ADDITIONS:
                uses["added"].add(name)
            elif path[-1].argval == "get" or any(step.opname in _LOOKUPS for step in line):
                uses["looked up"].add(name)
            else:
                uses["read"].add(name)
    return uses


def _column(instruction: dis.Instruction) -> int | None:
    return instruction.positions.col_offset if instruction.positions else None
