"""Remembers a rank's slow phases for as long as they may recur, because they extend its lease. No I/O."""

from dataclasses import dataclass
from typing import Final

SLOW_NS: Final = 1_000_000_000
"""Shorter phases extend no lease that matters, and are not recorded."""
REMEMBERED: Final = 10
"""A phase that has not recurred counts until the job has continued for this many times its length."""


@dataclass(frozen=True, slots=True)
class _Phase:
    length_ns: int
    ended_ns: int
    counts_until_ns: int


class SlowPhases:
    """The last phase of each length, within a factor of two."""

    def __init__(self) -> None:
        self._phases: dict[int, _Phase] = {}

    def record(self, length_ns: int, now_ns: int) -> None:
        """Note a phase that has just ended. One that recurs, such as an evaluation, counts for twice its period."""
        size = length_ns.bit_length()
        similar = [
            phase.ended_ns for phase in self._phases.values() if length_ns / 2 <= phase.length_ns <= 2 * length_ns
        ]
        period_ns = now_ns - max(similar, default=now_ns)
        until_ns = now_ns + max(REMEMBERED * length_ns, 2 * period_ns)
        if (before := self._phases.get(size)) is not None and before.counts_until_ns > now_ns:
            length_ns = max(length_ns, before.length_ns)
            until_ns = max(until_ns, before.counts_until_ns)
        self._phases[size] = _Phase(length_ns, now_ns, until_ns)

    def longest_ns(self, now_ns: int) -> int:
        """The longest phase that still counts, or 0."""
        return max((phase.length_ns for phase in self._phases.values() if phase.counts_until_ns > now_ns), default=0)
