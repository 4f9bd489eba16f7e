"""Robust terminal output: escapes control characters in users' text, and tolerates any locale and a closed pipe."""

from __future__ import annotations

import codecs
import io
import os
import re
import sys
from typing import Any, Final

_ERRORS: Final = "holdfast-escape"
_DRAWING: Final = dict(zip("↑↓↻─━│■▸●✗▁▂▃▄▅▆▇█▏▎▍▌▋▊▉…", "^v@-=|#>*x__.-=+*#   ####~", strict=True))
"""Stand-ins of the same width for the characters in Holdfast's charts and progress bars."""


def printable(text: str, *, keep: str = "") -> str:
    """Replace control characters in `text` by visible escapes, so that a name cannot command the terminal.

    Args:
        text: Text that may come from a file or an argument.
        keep: Control characters to leave as they are, such as "\\n".
    """
    if text.isprintable():
        return text
    return re.sub(r"[\udc80-\udcff]+|[^ -~]", lambda found: found[0] if found[0] in keep else _safe(found[0]), text)


def _safe(part: str) -> str:
    """`part` is one character, or bytes of a file name that the locale cannot decode and that may be harmless UTF-8."""
    try:
        harmless = part.encode(errors="surrogateescape").decode().isprintable()
    except UnicodeError:
        harmless = False
    return part if harmless else "".join(map(_escaped, part))


def _escaped(char: str) -> str:
    code = ord(char) - 0xDC00 if "\udc80" <= char <= "\udcff" else ord(char)  # a byte of a file name
    return f"\\x{code:02x}" if code < 0x100 else f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}"


def _escape_unencodable(error: UnicodeError) -> tuple[str | bytes, int]:
    """Write the undecodable bytes of a file name as they came, and other characters as escapes."""
    assert isinstance(error, UnicodeEncodeError)
    char = error.object[error.start]
    if "\udc80" <= char <= "\udcff":
        return char.encode(errors="surrogateescape"), error.start + 1
    return _DRAWING.get(char) or _escaped(char), error.start + 1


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
    codecs.register_error(_ERRORS, _escape_unencodable)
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
