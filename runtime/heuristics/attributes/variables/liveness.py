"""Finds the variables that code may read before it assigns them. The others are temporaries. No I/O."""

import dis
import functools
import itertools
from collections.abc import Iterator
from types import CodeType
from typing import Final

_ENDS: Final = ("RETURN_VALUE", "RAISE_VARARGS", "RERAISE", "JUMP_FORWARD", "JUMP_BACKWARD")
_KINDS: Final = ("FAST", "NAME", "GLOBAL", "DEREF")


@functools.lru_cache(64)
def live_at(code: CodeType, offset: int) -> frozenset[str]:
    """Those at this instruction, with all that the inner functions use. Exception handlers do not count."""
    instructions = list(dis.get_instructions(code))
    live: dict[int | None, frozenset[str]] = {}
    has_grown = True
    while has_grown:
        has_grown = False
        following: frozenset[str] = frozenset()
        for instruction in reversed(instructions):
            after = frozenset() if instruction.opname.startswith(_ENDS) else following
            reads, writes = _accesses(instruction)
            following = ((after | live.get(instruction.jump_target, frozenset())) | reads) - writes
            has_grown |= live.get(instruction.offset, frozenset()) != following
            live[instruction.offset] = following
    start = max(one.offset for one in instructions if one.offset <= offset)
    return live[start].union(code.co_cellvars, code.co_freevars, _globals_inside(code))


def _accesses(instruction: dis.Instruction) -> tuple[set[str], set[str]]:
    """The names that it reads, and those that it assigns first. One instruction may have two."""
    words = instruction.opname.split("_")
    verbs = [verb for verb, kind in itertools.pairwise(words) if kind in _KINDS]
    if not verbs or words[-1] == "CLEAR":  # That only saves the variable of a comprehension.
        return set(), set()
    names = instruction.argval if type(instruction.argval) is tuple else (instruction.argval,)
    pairs = list(zip(verbs, names, strict=False))
    return {name for verb, name in pairs if verb != "STORE"}, {name for verb, name in pairs if verb == "STORE"}


def _globals_inside(code: CodeType) -> Iterator[str]:
    for inner in code.co_consts:
        if type(inner) is CodeType:
            yield from (one.argval for one in dis.get_instructions(inner) if one.opname == "LOAD_GLOBAL")
            yield from _globals_inside(inner)
