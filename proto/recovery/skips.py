"""The updates that a run omits because of --skip-bad-steps and --skip-steps. No I/O.

Invariant: all ranks of a generation have equal ledgers, because each is made of the restored state, the job's options
and the coordinator's Form.
"""

import json
import re
from collections.abc import Iterable
from dataclasses import astuple

from ..errors import ConfigError
from ..messages.skips import Skip, StepFailed


def parse_steps(text: str) -> list[range]:
    """The ranges that the values of --skip-steps name, which commas separate. Raises ConfigError."""
    return [] if text in ("", "none") else [_parse_range(part) for part in text.split(",")]


def _parse_range(text: str) -> range:
    found = re.fullmatch(r"([0-9]{1,18}):([0-9]{1,18})", text)
    if found is None or not 1 <= int(found[1]) <= int(found[2]):
        raise ConfigError(f"expected FIRST:LAST with 1 <= FIRST <= LAST, such as 1200:1400, or none, got {text!r}")
    return range(int(found[1]), int(found[2]) + 1)


class SkipLedger:
    """One training's skips. Steps are counted from 1."""

    def __init__(self, limit: int = 0, requested: str = "") -> None:
        """The arguments are the values of --skip-bad-steps and --skip-steps."""
        self._added: list[range] = []
        self.limit = limit
        self._option = requested
        self._requested = parse_steps(requested)
        self._skips: set[Skip] = set()

    def request(self, text: str) -> None:
        """Add the ranges of rollbacks, which neither replace others nor are replaced."""
        self._added = parse_steps(text)
        self._requested += [steps for steps in self._added if steps not in self._requested]

    def add(self, skips: Iterable[Skip]) -> None:
        """Record the coordinator's decisions."""
        self._skips.update(skips)

    def is_requested(self, step: int) -> bool:
        """Whether --skip-steps includes the step."""
        return any(step in steps for steps in self._requested)

    def covers(self, step: int) -> bool:
        """Whether the update that includes this step is omitted."""
        return self.is_requested(step) or any(skip.since <= step <= skip.step for skip in self._in_force())

    @property
    def is_empty(self) -> bool:
        """Whether no step is skipped or requested, and none may be."""
        return not (self._requested or self._skips or self.limit)

    def failed_batches(self) -> set[tuple[int, int]]:
        """The epoch and the number of each batch that must not be computed."""
        return {(skip.epoch, skip.batch) for skip in self._in_force() if skip.batch >= 0}

    def passes_over(self, step: int) -> bool:
        """Whether a requested step has failed and has no batch to replace, so that its body must not run."""
        return any(skip.is_requested and skip.batch < 0 and skip.step == step for skip in self._in_force())

    def _in_force(self) -> list[Skip]:
        """A launch without --skip-bad-steps tries the steps again, because their samples may have been repaired."""
        return [skip for skip in self._skips if (self.is_requested(skip.step) if skip.is_requested else self.limit)]

    def failure(
        self, generation: int, remedy: Skip, *, trigger: str, what: str, where: str = "", samples: Iterable[int] = ()
    ) -> StepFailed:
        """The report of a failure, with what the coordinator needs to apply the limit."""
        used = sorted({skip.since for skip in self._skips if not skip.is_requested})
        return StepFailed(generation, remedy, trigger, what, where, tuple(samples), self.limit, tuple(used))

    def forget_after(self, step: int) -> None:
        """Drop the skips of later steps, because those steps will have other samples."""
        self._skips = {skip for skip in self._skips if skip.step <= step}

    def encoded(self) -> str:
        """The ledger as it is stored. Empty if nothing is skipped."""
        if not (self._skips or self._requested):
            return ""
        first, *further = [[steps.start, steps.stop] for steps in self._requested] or [[0, 0]]
        stored = {"requested": first, "skips": [astuple(skip) for skip in sorted(self._skips)]}
        return json.dumps(stored | ({"further": further} if further else {}))

    def load(self, text: str) -> None:
        """Replace the ledger with the result of encoded(). This launch's --skip-steps replaces the stored one."""
        stored = json.loads(text or "{}")
        self._skips = {Skip(*values) for values in stored.get("skips", ())}
        if not self._option:
            ranges = [range(*bounds) for bounds in (stored.get("requested", (0,)), *stored.get("further", ()))]
            self._requested = list(dict.fromkeys(filter(None, (*ranges, *self._added))))
