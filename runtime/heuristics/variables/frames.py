"""Finds the frames and modules of the user's program, and names them as the search for state does."""

import inspect
import signal
import sys
from collections.abc import Iterable
from types import FrameType, ModuleType
from typing import Any

from ...base.compat.own_code import is_own
from ...base.objects.ownership import is_editable
from ...base.state.inspection import script_frames
from . import liveness


def own_frames(*, installed: bool) -> dict[str, FrameType]:
    """The callers by their scopes, outermost first. `installed` includes those of a package that runs with -m."""
    counts = is_own if installed else is_editable
    found: dict[str, FrameType] = {}
    for frame in reversed(list(script_frames())):
        if counts(str(frame.f_globals.get("__name__"))):
            scope = _scope(frame)
            found[f"{scope}{len(found)}" if scope in found and _is_function(frame) else scope] = frame
    return found


def other_modules(frames: Iterable[FrameType]) -> dict[str, ModuleType]:
    """The program's modules whose own code none of these frames runs."""
    running = {frame.f_globals.get("__name__") for frame in frames if not _is_function(frame)}
    return {name: sys.modules[name] for name in sorted(set(filter(is_own, list(sys.modules))) - running)}


def variables_of(frame: FrameType) -> Any:
    """Its variables, as a mapping that can be written."""
    return frame.f_locals if _is_function(frame) else frame.f_globals


def set_by_signals() -> set[str]:
    """The names that the signal handlers assign. Their values belong to the process that got the signal."""
    handlers = map(inspect.unwrap, filter(callable, map(signal.getsignal, signal.valid_signals())))
    functions = [getattr(handler, "__func__", handler) for handler in handlers]
    own = [function for function in functions if inspect.isfunction(function) and is_own(function.__module__)]
    return set[str]().union(*(liveness.assigned_by(function.__code__) for function in own))


def _is_function(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & inspect.CO_OPTIMIZED)


def _scope(frame: FrameType) -> str:
    if _is_function(frame):
        return f"{frame.f_code.co_name}()"
    return "" if frame.f_globals is vars(sys.modules["__main__"]) else f"module {frame.f_globals['__name__']}"
