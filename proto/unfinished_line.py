"""Keeps a message out of the unfinished line of a progress bar, which another process of the job may have drawn.

    a terminal   the line is erased, and the bar draws itself again below the message
    a file       its last byte shows whether a line is unfinished
    a pipe       cannot be read back, so its writers note that in its O_APPEND flag

That flag has no effect on a pipe, is shared by all processes that have inherited it, and outlives a killed rank.
"""

import atexit
import fcntl
import os
import stat
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

_UNUSABLE: Final = (AttributeError, OSError, ValueError)
"""A script may close a standard stream, or replace it with any object."""


def line_break() -> str:
    """What the caller must now write to stderr to be at the beginning of a line."""
    with suppress(*_UNUSABLE):
        descriptor = sys.stderr.fileno()
        if os.isatty(descriptor):
            return "\r\x1b[K"
        status = os.fstat(descriptor)
        if _is_pipe(status):
            return "\n" if _note(descriptor, is_unfinished=False) else ""
        if stat.S_ISREG(status.st_mode) and status.st_size:
            with open(f"/proc/self/fd/{descriptor}", "rb", buffering=0) as file:  # stderr itself is write-only.
                file.seek(-1, os.SEEK_END)
                return "" if file.read(1) == b"\n" else "\n"
    return ""


def watch_pipe() -> None:
    """If stderr is a pipe, note from now on whether this process leaves a line in it unfinished."""
    streams: list[Any] = [sys.__stdout__, sys.__stderr__]
    for stream in streams:
        with suppress(*_UNUSABLE):
            raw: Any = getattr(stream.buffer, "raw", stream.buffer)
            if not (_may_be_pipe(2) and _may_be_pipe(raw.fileno())):
                continue
            status = os.fstat(raw.fileno())
            if _is_pipe(status) and os.path.samestat(status, os.fstat(2)) and "write" not in vars(raw):
                raw.write = partial(_write, raw.write, raw.fileno())
                atexit.register(vars(raw).pop, "write", None)  # The last flush follows the teardown of this module.


def _write(write: Callable[[Any], int | None], descriptor: int, data: Any) -> int | None:
    count = write(data)
    with suppress(OSError):
        if count and _is_pipe(os.fstat(descriptor)):  # The script may have redirected it since.
            _note(descriptor, is_unfinished=bytes(data)[count - 1] != ord("\n"))
    return count


def _may_be_pipe(descriptor: int) -> bool:
    """Unlike fstat(), this does not wait for a file's storage."""
    with suppress(OSError):
        return fcntl.fcntl(descriptor, fcntl.F_GETPIPE_SZ) > 0
    return not os.readlink(f"/proc/self/fd/{descriptor}").startswith("/")


def _is_pipe(status: os.stat_result) -> bool:
    return stat.S_ISFIFO(status.st_mode) or stat.S_ISSOCK(status.st_mode)


def _note(descriptor: int, *, is_unfinished: bool) -> bool:
    """Returns the previous note."""
    flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
    was_unfinished = bool(flags & os.O_APPEND)
    if was_unfinished != is_unfinished:
        fcntl.fcntl(descriptor, fcntl.F_SETFL, flags ^ os.O_APPEND)
    return was_unfinished
