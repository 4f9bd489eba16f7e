"""Lets an enumerate() around a resumed loop continue its count, which no variable holds."""

import dis
import gc
import inspect
import traceback
from itertools import takewhile
from types import FrameType
from typing import Any

from holdfast.proto.cpython import advance_count

from .frames import own_frames


def continue_enumerations(done: int) -> bool:
    """Call while the script's loop fetches its first item, after `done` others. Returns whether it has worked."""
    loop = next(reversed(own_frames(installed=True).values()), None)
    if loop is None or "enumerate" not in loop.f_code.co_names or _names_position(loop):
        return True
    stack = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    frames = takewhile(lambda frame: frame is not loop, stack)
    generators = [frame.f_generator for frame in frames if frame.f_generator]  # Holdfast's, and a progress bar's.
    found = [holder for holder in gc.get_referrers(*generators) if type(holder) is enumerate]
    return all(_advance(enumeration, done) for enumeration in found if _count_of(enumeration) <= 1)


def _names_position(frame: FrameType) -> bool:
    """As in `enumerate(batches, run.step)`. A count that starts above 1 is taken for such a position too."""
    header = (one for one in dis.get_instructions(frame.f_code) if one.line_number == frame.f_lineno)
    return any(one.opname == "LOAD_ATTR" and one.argval in ("step", "batch") for one in header)


def _count_of(enumeration: Any) -> int:
    return int(enumeration.__reduce__()[1][1])


def _advance(enumeration: Any, done: int) -> bool:
    start = _count_of(enumeration)
    advance_count(enumeration, done)
    return _count_of(enumeration) == start + done
