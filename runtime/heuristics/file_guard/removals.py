"""Lets repeated steps remove their files again, as a script does that keeps only its newest checkpoints.

The script's list of those files goes back to the restored step, but the files themselves do not.
"""

import dis
import sys
from collections.abc import Callable
from itertools import takewhile
from types import FrameType
from typing import Any

from ...base.compat.own_code import is_own
from ..variables.liveness import handlers_of
from .interceptor import FilePolicy, calling_frames


def allow_repeats() -> FilePolicy:
    """From now on, it is no error if the script's own code removes what is already gone, unless it handles that."""
    policy = FilePolicy()
    policy.handle(remove=_remove, remove_tree=_remove)
    return policy


def _remove(call: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    try:
        call(*args, **kwargs)
    except FileNotFoundError:
        caller = next((frame for frame in calling_frames() if frame.f_globals is not globals()), None)
        if caller is None or not is_own(str(caller.f_globals.get("__name__"))) or _expects_error(caller):
            raise


def _expects_error(frame: FrameType) -> bool:
    """Whether the nearest `except` names the error. Such code may use the removal to test for the file."""
    start = min(handlers_of(frame.f_code, frame.f_lasti), default=sys.maxsize)
    handler = (one for one in dis.get_instructions(frame.f_code) if one.offset >= start)
    clause = takewhile(lambda one: one.opname.startswith(("PUSH_EXC_INFO", "LOAD")), handler)
    return any(one.argval in ("FileNotFoundError", "OSError") for one in clause)
