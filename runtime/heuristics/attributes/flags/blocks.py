"""Control flow around a program's flags: which attributes to watch, and where the block that a test controls ends."""

import dis
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import cache
from itertools import pairwise
from types import CodeType, FunctionType
from typing import Any, Final

from ....base.objects.ownership import Program
from ....base.objects.walk import reachable
from ....base.state.inspection import is_of

_LEAVES: Final = ("RETURN_VALUE", "RAISE_VARARGS", "RERAISE", "JUMP_FORWARD", "JUMP_BACKWARD")
_ACTS: Final = ("CALL", "STORE_", "DELETE_")
_WORKS: Final = (*_ACTS, "BINARY_")
_WRITES: Final = re.compile(r"(save|dump)(_.*|z.*|fig|txt)?|write(_text|_bytes|header)|to_csv|copy(file|tree)")
_WRITING_MODES: Final = ("w", "wb", "a", "x")


@dataclass(frozen=True, slots=True)
class Block:
    """The instructions that run for only one outcome of a test, by their offsets."""

    inside: frozenset[int]
    after: frozenset[int]
    """Those that show that the block has ended. Its exception handlers are in neither set."""
    test_line: int | None
    acting_lines: frozenset[int | None]
    """Its lines that may have an effect, as opposed to further tests."""
    selects: bool
    """Whether the other outcome has work of its own, or the code after the block uses a variable that it assigns."""


@cache
def booleans_set_by(code: CodeType) -> frozenset[str]:
    """The attributes to which a function assigns True or False."""
    found = set()
    copies = 0
    for instruction in dis.get_instructions(code):
        if instruction.opname == "LOAD_CONST":
            copies = int(type(instruction.argval) is bool)
        elif copies and instruction.opname == "COPY":
            copies += 1
        elif copies and instruction.opname == "STORE_ATTR":
            found.add(instruction.argval)
            copies -= 1
        elif not instruction.opname.startswith(("LOAD_", "EXTENDED_ARG")):
            copies = 0
    return frozenset(found)


@cache
def is_predicate(code: CodeType) -> bool:
    """Whether a function only compares values, so that its caller's test counts as a test of those."""
    return not any(instruction.opname.startswith(_WORKS) for instruction in dis.get_instructions(code))


@cache
def block_after(code: CodeType, offset: int, names: frozenset[str], *, of_variables: bool = False) -> Block | None:
    """The block that depends on the value read at `offset`, and uses one of these attributes or variables."""
    instructions = list(dis.get_instructions(code))
    if (found := _outcomes(instructions, offset)) is None:
        return None
    test, first, second = found
    uses = ("STORE_FAST", "STORE_NAME", "STORE_GLOBAL", "STORE_DEREF") if of_variables else ("STORE_ATTR", "LOAD_ATTR")
    for taken, other in ((first, second), (second, first)):
        inside = [item for item in instructions if item.offset in taken and item.offset not in other]
        if names.isdisjoint(_operands(inside, *uses)):
            continue
        after = [item for item in instructions if item.offset in other]
        has_alternative = any(item.opname.startswith(_WORKS) for item in after if item.offset not in taken)
        passed_on = _operands(inside, "STORE_FAST") & _operands(after, "LOAD_FAST") - (names if of_variables else set())
        # While a call runs, its frame's offset may be in the cache that follows the instruction.
        spans = [range(item.offset, following.offset) for item, following in pairwise(instructions)]
        offsets = frozenset(at for span in spans if span.start in taken and span.start not in other for at in span)
        lines = frozenset(item.positions.lineno for item in inside if item.positions and item.opname.startswith(_ACTS))
        return Block(
            offsets,
            other,
            test.positions.lineno if test.positions else None,
            lines,
            selects=has_alternative or bool(passed_on),
        )
    return None


def writes_file(code: CodeType, block: Block, flags: Collection[str], module: Mapping[str, Any]) -> bool:
    """Whether it writes a file, which running it again would overwrite with later values.

    The code decides, and not what it is seen to do: only one rank may write, but all must treat the flag alike.
    """

    namespaces = [module, *(vars(kind) for kind in module.values() if is_of(kind, type) and Program().defines(kind))]

    def called(names: Iterable[str]) -> list[FunctionType]:
        found = (namespace.get(name) for name in names for namespace in namespaces)
        return [function for function in found if type(function) is FunctionType and Program().defines(function)]

    loads = [one for one in dis.get_instructions(code) if one.offset in block.inside and one.opname.startswith("LOAD")]
    for function in reachable(called(_names(loads)), lambda caller: called(caller.__code__.co_names)):
        loads += [one for one in dis.get_instructions(function) if one.opname.startswith("LOAD")]
    names = _names(loads).difference(flags)
    has_mode = any(one.opname == "LOAD_CONST" and one.argval in _WRITING_MODES for one in loads)
    return ("open" in names and has_mode) or any(map(_WRITES.fullmatch, names))


def _names(loads: Iterable[dis.Instruction]) -> set[str]:
    return {one.argval for one in loads if type(one.argval) is str and one.opname != "LOAD_CONST"}


def leaves_loop(code: CodeType, offset: int) -> bool:
    """Whether the value read at `offset` decides if a loop continues."""
    if (found := _outcomes(list(dis.get_instructions(code)), offset)) is None:
        return False
    _, first, second = found
    return (offset in first) != (offset in second)


def _outcomes(
    instructions: list[dis.Instruction], offset: int
) -> tuple[dis.Instruction, frozenset[int], frozenset[int]] | None:
    """The test of the value read at `offset`, and the offsets that each outcome reaches before the test comes again."""
    ends = ("POP_JUMP", "POP_TOP", "STORE_", *_LEAVES)
    test = next((item for item in instructions if item.offset > offset and item.opname.startswith(ends)), None)
    if test is None or not test.opname.startswith("POP_JUMP"):
        return None
    successors = {item.offset: [item.argval] if item.opcode in dis.hasjrel else [] for item in instructions}
    for item, following in pairwise(instructions):
        if not item.opname.startswith(_LEAVES):
            successors[item.offset].append(following.offset)
    first, second = (_reachable(start, successors, test.offset) for start in successors[test.offset])
    return test, first, second


def _reachable(start: int, successors: Mapping[int, list[int]], stop: int) -> frozenset[int]:
    found = {stop}
    waiting = [start]
    while waiting:
        if (offset := waiting.pop()) not in found:
            found.add(offset)
            waiting += successors[offset]
    return frozenset(found)


def _operands(instructions: Collection[dis.Instruction], *operations: str) -> set[str]:
    """One instruction may name two variables."""
    operands = [item.argval for item in instructions if item.opname.startswith(operations)]
    return {name for operand in operands for name in (operand if type(operand) is tuple else [operand])}
