"""Report a rank's uncaught exception to the agent, which prints it once however many ranks raise it.

    uncaught exception ──▶ describe_error() ──▶ agent (ranks/exit_reason.py) ──▶ terminal or log

Holdfast and torch frames between the user's frames do not help to fix the script, so they are removed. The innermost
frame is always kept. An exception raised in Holdfast's own code is shown in full.
"""

import os
import sys
import threading
import traceback
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Any, Final

from holdfast.proto.errors import DeviceFault, is_device_error, with_causes
from holdfast.proto.log import without_secrets
from holdfast.proto.lost_peer import news_patience_s
from holdfast.proto.messages.bad_device import error_kind

OURS: Final = str(Path(os.path.abspath(__file__)).parents[3]) + os.sep
LINE_LIMIT: Final = 300
FENCE_S: Final = 1.0
"""The wait for the news of a loss, after an error in torch that does not mention a connection."""
END_S: Final = 30.0
"""How long a rank that failed because of another rank waits for the agent to terminate it."""
TRACE_LIMIT: Final = 10_000
"""Only the end of a traceback is sent: the agent accepts lines of 64 KiB, and a character may take six bytes."""


def describe_error(error: BaseException) -> dict[str, str]:
    """Describe an exception for the agent: a one-line "what", "where" in the user's code, and the "trace".

    "where" identifies the failure. An error that the device may have caused also has the key "device", and its "where"
    includes the kind of error, because all of them surface on the line that synchronizes. "origin" is the line that has
    raised it, which tells apart the errors that one line of the user's can get.
    """
    exception = traceback.TracebackException.from_exception(error)
    frames = list(exception.stack)
    users = [frame for frame in frames if _is_users(frame)]
    if frames and not frames[-1].filename.startswith(OURS):
        _shorten(exception)
    name, lines = type(error).__name__, str(error).strip().splitlines()
    place = "".join(f" at {os.path.basename(frame.filename)}:{frame.lineno}" for frame in (users or frames)[-1:])
    what = f"{name}: {lines[0]}" if lines else name
    # The line reaches other hosts, which lack this one's variables. Cutting it first could leave part of a secret.
    what = without_secrets(what[:TRACE_LIMIT])
    trace = without_secrets("".join(exception.format())[-2 * TRACE_LIMIT :])
    found = {"what": what[:LINE_LIMIT], "where": name + place, "trace": trace[-TRACE_LIMIT:]}
    found["origin"] = "".join(f"{frame.filename}:{frame.lineno}" for frame in frames[-1:])
    if (cause := _device_error(error)) is not None:
        found["device"] = "yes"
        found["where"] += "" if isinstance(cause, DeviceFault) else f" ({error_kind(str(cause))})"
    return found


def _device_error(error: BaseException) -> BaseException | None:
    return next(filter(is_device_error, with_causes(error)), None)


def _shorten(one: traceback.TracebackException) -> None:
    """Keep only the user's frames and the innermost frame, in chained exceptions too."""
    kept = [frame for frame in one.stack[:-1] if _is_users(frame)]
    one.stack = traceback.StackSummary.from_list([*kept, *one.stack[-1:]])
    for before in (one.__cause__, one.__context__):
        if before is not None:
            _shorten(before)


def _is_users(frame: traceback.FrameSummary) -> bool:
    torch = os.path.dirname(getattr(sys.modules.get("torch"), "__file__", None) or "-") + os.sep
    return not frame.filename.startswith((OURS, torch, "<frozen"))


def follows_loss(error: BaseException, fenced_soon: Callable[[float], bool]) -> bool:
    """Whether another rank's loss has caused `error`. Only the first call for an error waits for that news."""
    patience_s = news_patience_s(error, os.environ) or FENCE_S * _may_be_communication(error)
    if not patience_s:
        return False
    awaited = vars(error).get("_holdfast_awaited")
    vars(error)["_holdfast_awaited"] = True
    return fenced_soon(0.0 if awaited else patience_s)


def _may_be_communication(error: BaseException) -> bool:
    """Whether the error may be caused by a lost peer. gloo raises plain RuntimeErrors from inside torch."""
    import torch.distributed as dist

    frames = traceback.extract_tb(error.__traceback__)[-1:]
    inside = any(frame.filename.startswith(os.path.dirname(dist.__path__[0]) + os.sep) for frame in frames)
    return isinstance(error, dist.DistError) or (type(error) is RuntimeError and (inside or "peer" in str(error)))


def install(
    send: Callable[[dict[str, Any]], None],
    is_consequence: Callable[[BaseException], bool] = lambda error: False,
    on_error: Callable[[BaseException], None] = lambda error: None,
) -> None:
    """Report uncaught exceptions through `send`, or through the hook that the script has installed.

    `is_consequence` returns whether the error follows from the loss of another rank. The agent terminates this process
    anyway in that case, so nothing is reported. `on_error` sees every exception first.
    """
    previous = sys.excepthook
    # The hook that a torch process group installs only prefixes each line with the rank, so it can be replaced.
    replaces = previous is sys.__excepthook__ or getattr(previous, "__module__", "").startswith("torch.")

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        on_error(error)
        interrupted = issubclass(kind, KeyboardInterrupt)  # the normal way for Ctrl-C to end a script
        if not interrupted and _device_error(error) is None and is_consequence(error):
            send({"rejoining": True})  # the restart may wait for a host or a check, and this exit must not count
            threading.Event().wait(END_S)
        elif not replaces:
            previous(kind, error, trace)
        elif not interrupted:
            report(kind, error, trace)

    def report(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        try:
            send({"raised": describe_error(error)})
        except Exception as failure:  # describing or sending it failed: show both errors
            sys.__excepthook__(type(failure), failure, failure.__traceback__)
            sys.__excepthook__(kind, error, trace)

    sys.excepthook = hook
