"""Finds the attributes that a layer's own code carries from one forward pass to the next, such as `self.calls += 1`.

Invariant: the other attributes that such a method assigns count too, because one may describe another.
"""

import dis
from collections import defaultdict
from functools import cache
from itertools import takewhile
from types import CodeType, FunctionType

from ...base.objects.ownership import Program, assigned_in


@cache
def accumulators_of(kind: type) -> tuple[str, ...]:
    """The names of those attributes in a class of modules."""
    names: set[str] = set()
    for base in filter(Program().defines, kind.__mro__):
        for method in vars(base).values():
            while type(method) is FunctionType:
                names |= _carried_by(method.__code__)
                method = vars(method).get("__wrapped__")
    return tuple(sorted(names))


def _carried_by(code: CodeType) -> set[str]:
    if code.co_name == "__init__" or "register_buffer" in code.co_names:  # The latter rebuilds a cache.
        return set()
    lines = defaultdict[int | None, list[dis.Instruction]](list)
    for instruction in dis.get_instructions(code):
        lines[instruction.line_number].append(instruction)
    carried = set[str]().union(*map(_updated_in, lines.values()))
    return carried | assigned_in(code) if carried else carried


def _updated_in(line: list[dis.Instruction]) -> set[str]:
    """The attributes that a line computes from themselves, or changes with a method such as `add_()`."""
    read = {step.argval for step in line if step.opname == "LOAD_ATTR"}
    computes = any(step.opname == "BINARY_OP" and step.argrepr != "[]" for step in line)
    updated = {step.argval for step in line if step.opname == "STORE_ATTR" and step.argval in read and computes}
    for at, step in enumerate(line):
        variable = step.argval[-1] if type(step.argval) is tuple and step.argval else step.argval
        if variable == "self":
            path = [later.argval for later in takewhile(lambda later: later.opname == "LOAD_ATTR", line[at + 1 :])]
            if len(path) > 1 and path[-1].endswith("_") and path[-1][0] != "_":
                updated.add(path[0])
    return updated
