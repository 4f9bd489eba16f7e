"""Numbers of the protector: deadlines, sizes, rates, each with where it came from. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

BLOCK_BYTES: Final = 1 << 20
"""Unit of digests, of coding and of the wire: 1 MiB records were the fastest over TCP, 4 MiB ones slower."""


@dataclass(frozen=True, slots=True)
class ProtectorOptions:
    """What a test may want to change."""

    trainer: int = 1
    """Number of the one in the script whose states are protected."""
    io_s: float = 5.0
    """A peer that sends nothing for so long while it owes us something is lost."""
    serve_s: float = 20.0
    """How long a server waits for a reader: longer than io_s, because a reader may wait for another source."""
    idle_s: float = 300.0
    """A connection without a request for so long is closed; who needs it again reconnects."""
    poll_s: float = 10.0
    """How long an inventory waits for news: what is lost without a word is found after this."""
    retry_s: float = 0.5
    """Pause before something that failed is tried again, when nothing changes meanwhile."""
    window: int = 4
    """Blocks that are asked for at once; so many, or twice that, are in flight per source."""
    keep_s: float = 2.0
    """How long the newest parity is spared while ranks may still be about to say keep."""
    secondary_s: float = 2.0
    """How long a parity holder waits for its encoder without progress before it fetches the data itself."""
    survey_s: float = 2.0
    """How long a rebuild waits for a host to say what it has."""
