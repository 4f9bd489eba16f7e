"""The limits on users' input, and the error for input that is refused. docs/INPUTS.md lists the same numbers.

Each limit is far above real use. Its purpose is a quick, clear refusal in place of a hang or an exhausted memory.
"""

from __future__ import annotations

from typing import Final

from ..errors import ConfigError

TEXT_BYTES: Final = 16 << 20
"""A text file that has no limit of its own."""
RECORD_BYTES: Final = 256 << 20
"""A file that grows with a run: an event record, a chaos report, a fault trace."""
NESTING: Final = 64
PATH_BYTES: Final = 4095
VALUE_CHARS: Final = 100
"""One typed number, size or duration."""
SIZE_BYTES: Final = 1 << 70
DURATION_S: Final = 9e9
"""285 years. Nanoseconds up to here fit in 64 bits, and threads can wait that long."""


class InputError(ConfigError):
    """A file or a typed value cannot be read. The message says where, why and what to do."""


def excerpt(text: object, length: int = 60) -> str:
    """Quote a user's value for an error message, shortened if it is long."""
    whole = str(text)
    return repr(whole) if len(whole) <= length else f"{whole[:length]!r}... ({len(whole):,} characters)"
