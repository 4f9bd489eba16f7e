"""Finds the variables that code may read before it assigns them. The others are temporaries. No I/O."""

import dis
import functools
import itertools
from collections.abc import Iterable, Iterator
from types import CodeType, FrameType
from typing import Any, Final

_ENDS: Final = ("RETURN_VALUE", "RAISE_VARARGS", "RERAISE", "JUMP_FORWARD", "JUMP_BACKWARD")
_KINDS: Final = ("FAST", "NAME", "GLOBAL", "DEREF")


@functools.lru_cache(64)
def live_at(code: CodeType, offset: int, *, skips_loops: bool = True) -> frozenset[str]:
    """Those at this instruction. Without `skips_loops`, each `for` loop is taken to run once more before it ends."""
    instructions = list(dis.get_instructions(code))
    loop_ends = {one.offset: one.jump_target for one in instructions if one.opname == "FOR_ITER" and not skips_loops}
    live: dict[int | None, frozenset[str]] = {}
    has_grown = True
    while has_grown:
        has_grown = False
        following: frozenset[str] = frozenset()
        for instruction in reversed(instructions):
            after = frozenset() if instruction.opname.startswith(_ENDS) else following
            reads, writes = _accesses(instruction)
            targets = [] if instruction.offset in loop_ends else [instruction.jump_target]
            if instruction.opname == "JUMP_BACKWARD" and instruction.jump_target in loop_ends:
                targets.append(loop_ends[instruction.jump_target])
            targets += handlers_of(code, instruction.offset)
            following = after.union(reads, *(live.get(target, ()) for target in targets)) - writes
            has_grown |= live.get(instruction.offset, frozenset()) != following
            live[instruction.offset] = following
    start = max(one.offset for one in instructions if one.offset <= offset)
    return live[start]


def leads_to(code: CodeType, first_line: int, second_line: int) -> bool:
    """Whether the second line can run after the first, without an exception or another round of a loop."""
    targets: set[int | None] = set()
    is_reached = False
    for instruction in dis.get_instructions(code):
        is_reached |= instruction.line_number == first_line or instruction.offset in targets
        if is_reached and instruction.line_number == second_line:
            return first_line < second_line
        if is_reached:
            targets.add(instruction.jump_target)
            is_reached = not instruction.opname.startswith(_ENDS)
    return False


def handlers_of(code: CodeType, offset: int) -> list[int]:
    """Where an exception in this instruction leads, if the code handles it."""
    return [entry.target for entry in _exception_table(code) if entry.start <= offset < entry.end]


@functools.lru_cache(64)
def _exception_table(code: CodeType) -> Any:
    return vars(dis.Bytecode(code))["exception_entries"]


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


def shared(code: CodeType) -> frozenset[str]:
    """The variables that inner functions use. Only those can change while the code waits for a call."""
    return frozenset(code.co_cellvars).union(code.co_freevars, _globals_inside(code))


def counters_of(code: CodeType) -> set[str]:
    """The variables that a `for` or an augmented assignment advances, and that the code reads."""
    instructions = list(dis.get_instructions(code))
    advanced: set[str] = set()
    for first, second in itertools.pairwise(instructions):
        if first.opname == "FOR_ITER" or (first.opname == "BINARY_OP" and first.argrepr.endswith("=")):
            advanced |= _accesses(second)[1]
    return advanced & set[str]().union(*(_accesses(one)[0] for one in instructions))


def assigned_by(code: CodeType) -> set[str]:
    """The outer variables, attributes and items that a function sets, except in objects that it has created."""
    instructions = list(dis.get_instructions(code))
    created = set[str]().union(*(_accesses(one)[1] for one in instructions if "STORE_FAST" in one.opname))
    names = set()
    for earlier, previous, store in zip(instructions, instructions[1:], instructions[2:], strict=False):
        is_item = store.opname == "STORE_SUBSCR" and previous.opname == "LOAD_CONST"
        holder = earlier if is_item else previous
        holder_name = holder.argval[-1] if type(holder.argval) is tuple else holder.argval
        if store.opname in ("STORE_GLOBAL", "STORE_DEREF"):
            names.add(store.argval)
        elif (is_item or store.opname == "STORE_ATTR") and holder_name not in created:
            names.add(previous.argval if is_item else store.argval)
    return names


@functools.lru_cache(64)
def _loops(code: CodeType) -> list[tuple[range, int | None]]:
    """The offsets and the first line of each loop, outermost first."""
    instructions = {one.offset: one for one in dis.get_instructions(code)}
    ends = {one.jump_target: one.offset for one in instructions.values() if one.opname == "JUMP_BACKWARD"}
    return [
        (range(start, end), instructions[start].line_number) for start, end in sorted(ends.items()) if start is not None
    ]


def is_loop_header(code: CodeType, line: int) -> bool:
    """Whether a `for` or `while` statement is on this line."""
    return any(first == line for _, first in _loops(code))


def loop_control(code: CodeType, line: int) -> set[str]:
    """The variables that this line or the header of a loop reads."""
    lines = {line, *(first for _, first in _loops(code))}
    return set[str]().union(*(_accesses(one)[0] for one in dis.get_instructions(code) if one.line_number in lines))


def renewed_by_outer_loop(frames: Iterable[FrameType]) -> set[str]:
    """The variables that each round of the loop around the training loop sets again. `frames` are outermost first."""
    renewed: set[str] | None = None
    for frame in frames:
        code = frame.f_code
        starts = [span.start for span, line in _loops(code) if frame.f_lasti in span and line != frame.f_lineno]
        if not starts:
            renewed = None if renewed is None else renewed.union(code.co_varnames)
            continue
        renewed = set()
        read: set[str] = set()
        for instruction in dis.get_instructions(code):
            if starts[-1] <= instruction.offset < frame.f_lasti:
                reads, writes = _accesses(instruction)
                renewed |= writes - read
                read |= reads
    return renewed or set()
