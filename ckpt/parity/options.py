"""Timeouts and sizes of the parity service. No I/O."""

from dataclasses import dataclass
from typing import Final

BLOCK_BYTES: Final = 1 << 20
"""The block size for digests, coding and transfer. 1 MiB was the fastest over TCP; 4 MiB was slower."""


@dataclass(frozen=True, slots=True)
class ParityOptions:
    """Settings of the parity service. Tests may override the timeouts."""

    trainer: int = 1
    """The number, within the script, of the trainer whose state is protected."""
    io_s: float = 5.0
    """A peer that sends nothing for this long while a reply is outstanding is declared lost."""
    serve_s: float = 20.0
    """How long a server waits for a reader. Longer than io_s, because a reader may be waiting for another source."""
    idle_s: float = 300.0
    """A connection is closed after this long without a request. The client reconnects when it needs to."""
    poll_s: float = 10.0
    """How long an inventory request waits for a change. A silent host loss is detected after this time."""
    retry_s: float = 0.5
    """Delay before a failed operation is retried, unless the state changes sooner."""
    window: int = 4
    """Blocks per request. One or two requests are in flight per source."""
    keep_s: float = 2.0
    """How long the newest parity is retained while ranks may still be about to call keep()."""
    secondary_s: float = 2.0
    """How long a parity host waits for progress from the encoder before it fetches the data itself."""
    survey_s: float = 2.0
    """How long a rebuild's first survey waits for a host's inventory. Later ones wait for io_s."""
