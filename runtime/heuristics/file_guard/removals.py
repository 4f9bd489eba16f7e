"""Lets repeated steps remove their files again, as a script does that keeps only its newest checkpoints.

The script's list of those files goes back to the restored step, but the files themselves do not.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from ...base.compat.own_code import is_own
from .interceptor import FilePolicy, calling_modules


def allow_repeats() -> FilePolicy:
    """From now on, it is no error if the script's own code removes what is already gone."""
    policy = FilePolicy()
    policy.handle(remove=_remove, remove_tree=_remove)
    return policy


def _remove(call: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    caller = next((module for module in calling_modules() if module != __name__), "")
    with suppress(*((FileNotFoundError,) if is_own(caller) else ())):
        call(*args, **kwargs)
