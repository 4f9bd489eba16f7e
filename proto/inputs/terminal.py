"""Robust terminal output: escapes control characters in users' text, and tolerates any locale and a closed pipe."""

import io
import os
import sys
from typing import Any, Final

_ERRORS: Final = "backslashreplace"


def printable(text: str, *, keep: str = "") -> str:
    """Replace control characters in `text` by visible escapes, so that a name cannot command the terminal.

    Args:
        text: Text that may come from a file or an argument.
        keep: Control characters to leave as they are, such as "\\n".
    """
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() or char in keep else repr(char)[1:-1] for char in text)


class _Output(io.TextIOWrapper):
    """A standard stream that discards text once its reader has gone, so that the command keeps its exit code."""

    def write(self, text: str) -> int:
        try:
            return super().write(text)
        except BrokenPipeError:
            discard(self.fileno())
            return len(text)

    def flush(self) -> None:
        try:
            super().flush()
        except BrokenPipeError:
            discard(self.fileno())


def discard(descriptor: int) -> None:
    """Send all further output on a file descriptor to the null device."""
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, descriptor)
    if null != descriptor:
        os.close(null)


def prepare_streams() -> None:
    """Make stdout and stderr accept any text, in any locale, even after their reader has gone."""
    for name in ("stdout", "stderr"):
        old = getattr(sys, name)
        if old is None:  # closed by the shell, as in `>&-`
            setattr(sys, name, open(os.devnull, "w", errors=_ERRORS))  # noqa: SIM115
        elif type(old) is io.TextIOWrapper:
            old.flush()
            # The old buffer may believe that it can seek, if the descriptor was redirected after the interpreter began.
            buffer: Any = open(old.fileno(), "wb", 0 if old.write_through else -1, closefd=False)  # noqa: SIM115
            new = _Output(buffer, old.encoding, _ERRORS, None, old.line_buffering, old.write_through)
            setattr(sys, name, new)
