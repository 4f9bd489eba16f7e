"""Decides from its bytecode whether a script may leave its training loop early, and still end successfully.

Invariant: a doubt counts as an exit, which only makes the steps slower (docs/adr/0034-counted-steps.md).
"""

import dis
import functools
import inspect
import itertools
from collections.abc import Iterable, Iterator
from types import CodeType, ModuleType
from typing import Final

from ...base.compat.own_code import is_own
from ...base.state.inspection import script_frames
from .frames import other_modules
from .liveness import handlers_of

_EXITS: Final = ("exit", "quit", "SystemExit")
_SHORTENING: Final = ("zip", "islice", "takewhile")
_ENDS: Final = ("RAISE_VARARGS", "RERAISE", "JUMP_FORWARD", "JUMP_BACKWARD", "WITH_EXCEPT_START")
"""The next instruction does not follow these. A context manager is assumed to pass an exception on."""


def may_leave_loop() -> bool:
    """Call when the caller's loop asks for a step."""
    frames = list(script_frames())
    for frame in frames:
        if _Flow(frame.f_code).has_exit(frame.f_lasti):
            return True
        if not frame.f_code.co_flags & inspect.CO_GENERATOR:  # Otherwise it wraps the loop, like a progress bar.
            break
    own = [frame for frame in frames if is_own(str(frame.f_globals.get("__name__")))]
    if any(_Flow(frame.f_code).catches(frame.f_lasti) for frame in own):
        return True
    running = {frame.f_code for frame in own}
    codes = [*running, *filter(None, map(_code_of, other_modules(own).values()))]
    return any(code not in running and not {*code.co_names}.isdisjoint(_EXITS) for code in _functions_in(codes))


@functools.cache
def _code_of(module: ModuleType) -> CodeType | None:
    try:
        code: CodeType | None = vars(module)["__loader__"].get_code(module.__name__)
    except Exception:  # It has no source, or that has changed.
        return None
    return code


def _functions_in(codes: Iterable[CodeType]) -> Iterator[CodeType]:
    for code in codes:
        inner = [constant for constant in code.co_consts if type(constant) is CodeType]
        yield from inner
        yield from _functions_in(inner)


class _Flow:
    """The control flow of one function. Places are the offsets of instructions."""

    def __init__(self, code: CodeType) -> None:
        self._handlers = functools.partial(handlers_of, code)
        self._instructions = {one.offset: one for one in dis.get_instructions(code)}

    def has_exit(self, offset: int) -> bool:
        """Whether the `for` loop that is fetching at `offset` can end before its iterator. True for other code."""
        header = self._instructions[max(place for place in self._instructions if place <= offset)]
        if header.opname != "FOR_ITER":
            return header.opname != "SEND"  # That is `yield from`.
        line = [one for one in self._instructions.values() if one.line_number == header.line_number]
        if any(one.argval in _SHORTENING for one in line):
            return True
        body = min(place for place in self._instructions if place > header.offset)
        return self._can_end([body], {header.offset, *self._handlers(header.offset)})

    def catches(self, offset: int) -> bool:
        """Whether the function can end normally after an exception at `offset`."""
        return self._can_end(self._handlers(offset), set())

    def _can_end(self, waiting: list[int], seen: set[int]) -> bool:
        """Whether a `return` or an exit() can follow those places, without passing one that is `seen`."""
        following = dict(itertools.pairwise(self._instructions))
        while waiting:
            if (place := waiting.pop()) in seen:
                continue
            seen.add(place)
            instruction = self._instructions[place]
            if instruction.opname == "RETURN_VALUE" or instruction.argval in _EXITS:
                return True
            waiting += self._handlers(place)
            if instruction.jump_target is not None:
                waiting.append(instruction.jump_target)
            if not instruction.opname.startswith(_ENDS):
                waiting.append(following[place])
        return False
