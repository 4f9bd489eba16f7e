"""Continues what is wrapped around a resumed loop, and whose state no variable holds: enumerate(), zip() and list()."""

import dis
import gc
import inspect
import traceback
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import islice, takewhile
from operator import length_hint
from types import FrameType
from typing import Any, Final

from holdfast.proto.cpython import advance_count

from ...base.objects.parts import has_method, package_of
from .frames import own_frames

_COLLECTORS: Final = ("list", "tuple", "dict", "set", "sorted", "sum", "min", "max", "extend", "fromiter")
_COMPREHENSIONS: Final = ("LIST_APPEND", "SET_ADD", "MAP_ADD")
ZIPPED: Final = "the position of a sequence in zip(): index it with the step instead"
COLLECTED: Final = "the items that {} has collected: append them to a list in a `for` statement instead"


def continue_wrappers(done: int, total: int | None) -> list[str]:
    """Call while the script's loop fetches its first item, after `done` of `total` others. Returns what is lost."""
    frames = list(own_frames(installed=True).values())
    if not frames:
        return []
    loop = frames[-1]
    lost = [COLLECTED.format(name) for name in _collectors(frames)]
    if {"enumerate", "zip"}.isdisjoint(loop.f_code.co_names) or _names_position(loop):
        return lost
    stack = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    inner = takewhile(lambda frame: frame is not loop, stack)
    generators = [frame.f_generator for frame in inner if frame.f_generator]  # Holdfast's, and a progress bar's.
    for wrapper, source in list(_wrappers_of(generators)):
        if type(wrapper) is zip:
            lost += [] if done == total or _continue_zip(wrapper, source, done, total) else [ZIPPED]
        elif _count_of(wrapper) <= 1 and not _advance(wrapper, done):
            lost.append("the count of enumerate()")
    return lost


def _header(frame: FrameType) -> list[dis.Instruction]:
    """The instructions of the expression that the frame is iterating over or calling, which may have several lines."""
    instructions = list(dis.get_instructions(frame.f_code))
    current = [one for one in instructions if one.offset <= frame.f_lasti][-1]
    last_line = current.positions.end_lineno if current.positions else None
    return [one for one in instructions if one.line_number in range(frame.f_lineno, (last_line or frame.f_lineno) + 1)]


def _collectors(frames: Sequence[FrameType]) -> Iterator[str]:
    """The comprehensions and calls that gather the loop's items, also through the script's generators."""
    for frame in reversed(frames):
        following = [one for one in dis.get_instructions(frame.f_code) if one.offset >= frame.f_lasti]
        current = following[0]
        if current.opname == "FOR_ITER":
            body = [one for one in following if one.offset < current.argval]
            if body[-2].opname in _COMPREHENSIONS and not _is_discarded(following[len(body) :]):
                yield "a comprehension"
        elif current.opname.startswith("CALL"):
            names = [
                one.argval for one in _header(frame) if one.opname.startswith("LOAD") and "CONST" not in one.opname
            ]
            has_results = frame is not frames[-1] or "map" in names
            if has_results and "next" not in names and ("extend" in names or not _is_discarded(following[1:])):
                yield from [f"{name}()" for name in _COLLECTORS if name in names][:1]
        if frame.f_generator is None:
            return


def _is_discarded(following: Sequence[dis.Instruction]) -> bool:
    return next(one.opname for one in following if one.opname not in ("END_FOR", "POP_ITER", "SWAP")) == "POP_TOP"


def _wrappers_of(sources: list[Any]) -> Iterator[tuple[Any, Any]]:
    """Each enumerate() and zip() around these iterators, with the iterator that it reads."""
    for holder in gc.get_referrers(*sources):
        source = next((part for part in gc.get_referents(holder) if id(part) in map(id, sources)), None)
        if type(holder) is enumerate:
            wrappers: list[Any] = [holder]
        elif type(holder) is tuple and all(has_method(item, "__next__") for item in holder):
            wrappers = [one for one in gc.get_referrers(holder) if type(one) is zip]
        else:
            continue
        for wrapper in wrappers:
            yield wrapper, source
            yield from _wrappers_of([wrapper])


def _continue_zip(zipped: Any, source: Any, done: int, total: int | None) -> bool:
    """Skip the used items of each sequence that is as long as the loop. A shorter one may begin at its position."""
    has_fetched = True  # zip() has already taken the first item of the arguments before the loop.
    for iterator in zipped.__reduce__()[1]:
        has_fetched &= iterator is not source
        if package_of(iterator) != "builtins" or not has_method(iterator, "__length_hint__"):
            continue
        length = length_hint(iterator) + has_fetched
        if length == total and not has_fetched:
            deque(islice(iterator, done), 0)
        elif length + done != total:
            return False
    return True


def _names_position(frame: FrameType) -> bool:
    """As in `enumerate(batches, run.step)`. A count that starts above 1 is taken for such a position too."""
    return any(one.opname == "LOAD_ATTR" and one.argval in ("step", "batch", "epoch") for one in _header(frame))


def _count_of(enumeration: Any) -> int:
    return int(enumeration.__reduce__()[1][1])


def _advance(enumeration: Any, done: int) -> bool:
    start = _count_of(enumeration)
    advance_count(enumeration, done)
    return _count_of(enumeration) == start + done
