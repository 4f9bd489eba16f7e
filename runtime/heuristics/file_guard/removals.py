"""Lets repeated steps remove their files again, as a script does that keeps only its newest checkpoints.

The script's list of those files goes back to the restored step, but the files themselves do not.
"""

from collections.abc import Callable
from types import FrameType
from typing import Any, Final

from ...base.compat.own_code import is_own
from ..variables.liveness import handlers_of
from .interceptor import FilePolicy, calling_frames

_ERRORS: Final = frozenset({"FileNotFoundError", "OSError"})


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
    """Such code may use the removal to test for the file."""
    return bool(handlers_of(frame.f_code, frame.f_lasti)) and not _ERRORS.isdisjoint(frame.f_code.co_names)
