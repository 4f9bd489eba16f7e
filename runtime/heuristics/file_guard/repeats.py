"""Lets repeated steps remove their files and create their folders again, as a script does for its checkpoints.

The script's list of those files goes back to the restored step, but the files themselves do not.
"""

import dis
import os
import sys
from collections.abc import Callable
from functools import partial
from itertools import takewhile
from typing import Any

from ...base.compat.own_code import is_own
from ...base.repeat.file_times import is_born_since
from ..variables.liveness import handlers_of
from .interceptor import FilePolicy, calling_frames


def allow_repeats(training_since: float | None) -> FilePolicy:
    """From now on, the script's own code may remove what is gone, and create a folder that this launch has created."""
    policy = FilePolicy()
    policy.handle(remove=_remove, remove_tree=_remove)
    if training_since is not None:
        policy.handle(mkdir=partial(_mkdir, training_since))
    return policy


def _remove(call: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    try:
        call(*args, **kwargs)
    except FileNotFoundError as error:
        if not _would_end_script(error):
            raise


def _mkdir(training_since: float, call: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    try:
        call(*args, **kwargs)
    except FileExistsError as error:
        is_repeated = os.path.isdir(error.filename) and is_born_since(error.filename, training_since)
        if not (is_repeated and _would_end_script(error)):
            raise


def _would_end_script(error: OSError) -> bool:
    """Not if the nearest `except` names the error, because such code may use the call to test for the file."""
    frame = next((frame for frame in calling_frames() if frame.f_globals is not globals()), None)
    if frame is None or not is_own(str(frame.f_globals.get("__name__"))):
        return False
    start = min(handlers_of(frame.f_code, frame.f_lasti), default=sys.maxsize)
    handler = (one for one in dis.get_instructions(frame.f_code) if one.offset >= start)
    clause = takewhile(lambda one: one.opname.startswith(("PUSH_EXC_INFO", "LOAD")), handler)
    return not any(one.argval in (type(error).__name__, "OSError") for one in clause)
