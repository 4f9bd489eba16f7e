"""Keeps a program that the script starts during its setup from joining the job in the script's place.

A script that has not imported Holdfast may be a wrapper, whose child is the rank. See base/rank/rank_process.py.
The file guard also learns of each command here.
"""

import functools
import os
import subprocess
import sys
from collections.abc import Callable
from types import FunctionType, ModuleType
from typing import Any

from holdfast.proto import env
from holdfast.runtime.base.repeat import setup


def watch_children() -> None:
    """Until the script joins the job, set HOLDFAST_OWNER for its children if it uses Holdfast itself."""
    for owner, name in ((subprocess.Popen, "__init__"), (os, "system")):
        original = getattr(owner, name)
        setattr(owner, name, wrapper := _claiming(original, os.getppid()))
        setup.at_joining(functools.partial(_undo, owner, name, original, wrapper))


def _undo(owner: object, name: str, original: object, wrapper: object) -> None:
    if getattr(owner, name) is wrapper:  # Otherwise the script has wrapped it in turn.
        setattr(owner, name, original)


def _claiming(start: Callable[..., Any], agent_pid: int) -> Callable[..., Any]:
    @functools.wraps(start)
    def claim_and_start(*given: Any, **named: Any) -> Any:
        names = dict(getattr(sys.modules.get("__main__"), "__dict__", {}))
        if any(map(_is_holdfasts, names.values())):
            owner = os.environ.setdefault(env.OWNER, f"{agent_pid}:{os.path.realpath(names.get('__file__', ''))}")
            if env.AGENT in (named.get("env") or ()):
                named["env"] = {env.OWNER: owner, **named["env"]}
        command = next((value for value in given if not isinstance(value, subprocess.Popen)), named.get("args"))
        setup.starts_child(command, named.get("cwd"))
        return start(*given, **named)

    return claim_and_start


def _is_holdfasts(value: Any) -> bool:
    if type(value) is ModuleType:
        return value.__name__.partition(".")[0] == "holdfast"
    return issubclass(type(value), (type, FunctionType)) and str(value.__module__).startswith("holdfast.")
