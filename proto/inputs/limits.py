"""The limits on users' input, and the error for input that is refused.

Each limit is far above real use. Its purpose is a quick, clear refusal in place of a hang or an exhausted memory.
"""

from typing import Final

from ..errors import ConfigError

TEXT_BYTES: Final = 16 << 20
"""The size of a text file that has no limit of its own."""
RECORD_BYTES: Final = 256 << 20
"""The size of a file that grows with a run: an event log, a chaos report or a fault trace."""
NESTING: Final = 64
PATH_BYTES: Final = 4095
VALUE_CHARS: Final = 100
"""The length of one typed number, size or duration."""
NUMBER: Final = 1e30
"""A typed rate or factor. The smallest positive one is the inverse of this, so that products stay finite."""
COUNT: Final = 1 << 63
SIZE_BYTES: Final = 1 << 100
DURATION_S: Final = 9e9
"""285 years; a longer duration counts as this. Its nanoseconds fit in 64 bits, and threads can wait that long."""
TRACE_ROWS: Final = 1_000_000
LAYERS: Final = 2048
"""The layers of a model for `holdfast plan` and `holdfast advise`."""
HOSTS: Final = 1 << 16
PROCESSES_PER_HOST: Final = 4096
"""The ranks or standbys on one host."""


class InputError(ConfigError):
    """A file or a typed value cannot be read. The message says where, why and what to do."""


def excerpt(text: object, length: int = 60) -> str:
    """Quote a user's value for an error message, shortened if it is long."""
    full = str(text)
    return repr(full) if len(full) <= length else f"{full[:length]!r}... ({len(full):,} characters)"
