"""An exception that ends a rank: the agent is told, and shows it once, however many ranks raise it and however often.

    uncaught exception ──▶ told(): what, where, the user's frames ──▶ agent (causes.py) ──▶ terminal, or log

Frames of ours and of torch between the user's say nothing to who has to mend the script; the innermost one stays,
wherever it is. An error that comes from our own code is shown whole. Not here: whether the rank is replaced.
"""

from __future__ import annotations

import os
import sys
import threading
import traceback
from collections.abc import Callable
from types import TracebackType
from typing import Any, Final

OURS: Final = os.path.dirname(os.path.dirname(os.path.abspath(__file__))) + os.sep
LINE_LIMIT: Final = 300
END_S: Final = 30.0
"""Longest wait for the end that others have in mind for this process."""
TRACE_LIMIT: Final = 10_000
"""Of a trace the end is what counts; the agent takes lines of 64 KiB, in which a character may take six."""


def told(error: BaseException) -> dict[str, str]:
    """What the agent is to know: "what" in one line, "where" in the user's code it was raised, and the "trace"."""
    whole = traceback.TracebackException.from_exception(error)
    frames = list(whole.stack)
    users = [frame for frame in frames if _is_users(frame)]
    if frames and not frames[-1].filename.startswith(OURS):
        _shorten(whole)
    name, lines = type(error).__name__, str(error).strip().splitlines()
    place = "".join(f" at {os.path.basename(frame.filename)}:{frame.lineno}" for frame in (users or frames)[-1:])
    what = f"{name}: {lines[0]}" if lines else name
    return {"what": what[:LINE_LIMIT], "where": name + place, "trace": "".join(whole.format())[-TRACE_LIMIT:]}


def _shorten(one: traceback.TracebackException) -> None:
    """Leave the user's frames and the innermost one, also in what led to it."""
    kept = [frame for frame in one.stack[:-1] if _is_users(frame)]
    one.stack = traceback.StackSummary.from_list([*kept, *one.stack[-1:]])
    for before in (one.__cause__, one.__context__):
        if before is not None:
            _shorten(before)


def _is_users(frame: traceback.FrameSummary) -> bool:
    torch = os.path.dirname(getattr(sys.modules.get("torch"), "__file__", None) or "-") + os.sep
    return not frame.filename.startswith((OURS, torch, "<frozen"))


def may_be_communication(error: BaseException) -> bool:
    """Whether it can be what a rank sees of a peer that is gone: gloo's errors are plain ones, out of torch's code."""
    import torch.distributed as dist

    frames = traceback.extract_tb(error.__traceback__)[-1:]
    inside = any(frame.filename.startswith(os.path.dirname(dist.__path__[0]) + os.sep) for frame in frames)
    return isinstance(error, dist.DistError) or (type(error) is RuntimeError and (inside or "peer" in str(error)))


def install(
    tell: Callable[[dict[str, Any]], None], is_consequence: Callable[[BaseException], bool] = lambda error: False
) -> None:
    """Have uncaught exceptions told, unless the script has a way of its own to show them.

    `is_consequence`: whether the agent ends this process anyway, since another one was lost. Then nothing is told.
    """

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if issubclass(kind, KeyboardInterrupt):
            return  # that is how Ctrl-C ends a script
        if is_consequence(error):
            threading.Event().wait(END_S)
            return
        try:
            tell({"raised": told(error)})
        except Exception as failure:  # whatever is wrong with the error, or the agent: the user sees both
            sys.__excepthook__(type(failure), failure, failure.__traceback__)
            sys.__excepthook__(kind, error, trace)

    # torch's own, which a process group sets, only writes the rank before each line.
    if sys.excepthook is sys.__excepthook__ or sys.excepthook.__module__.startswith("torch."):
        sys.excepthook = hook
