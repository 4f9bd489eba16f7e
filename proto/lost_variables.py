"""Decides whether a restart has lost a variable, for recoveries and `holdfast check`. No I/O.

A variable is *lost* if a new process begins with another value than training had given it. The loss *lasts* unless one
of the next steps overwrites the variable.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from .trace import UNREAD, Variable

CARRIED: Final = 0.1
"""A tensor that keeps this fraction of its difference through a step accumulates. Otherwise the step overwrites it."""


def is_lost(*, initial: str | None, trained: str, resumed: str | None, may_differ: bool) -> bool:
    """Decide from the digests of a variable that training has changed. None means that it did not exist.

    Args:
        initial: Before the first step of the first process.
        trained: When it was last seen before the failure.
        resumed: Before the first step of the new process.
        may_differ: Whether each process may set its own value, such as a time. Then only a reset is a loss.
    """
    if resumed in (initial, UNREAD):
        return True
    return resumed != trained and not may_differ


@dataclass(frozen=True, slots=True, kw_only=True)
class VariableHistory:
    """One variable around a restart. None stands for a moment at which it did not exist."""

    initial: Variable | None
    base: Variable
    """At the step from which the new process has resumed."""
    resumed: Variable | None
    later: Sequence[tuple[Variable | None, Variable | None]]
    """After each later step, without the restart and with it."""

    @property
    def is_read(self) -> bool:
        """Whether the searches have read it on both sides of the restart."""
        return UNREAD not in (self.base.digest, digest_of(self.resumed))

    @property
    def is_trained(self) -> bool:
        """Whether the steps before the restart have changed it."""
        return digest_of(self.initial) not in (self.base.digest, UNREAD)

    def is_lost(self, *, repeatable: bool = False) -> bool:
        """Unless it is known to be `repeatable` in uninterrupted runs, it may be a time or an unseeded generator."""
        resumed = digest_of(self.resumed)
        if not self.is_trained:
            return repeatable and resumed != self.base.digest
        may_differ = not repeatable and self.base.kind in ("value", "container", "generator")
        return is_lost(
            initial=digest_of(self.initial), trained=self.base.digest, resumed=resumed, may_differ=may_differ
        )

    def lasts(self, *, exact: bool) -> bool:
        """Unless the steps were `exact`, a tensor that they overwrite differs too, though only slightly."""
        if not self.later or any(digest_of(before) == digest_of(after) for before, after in self.later):
            return False
        before, after = self.later[0]
        if exact or not self.base.tensors or before is None or after is None:
            return True
        reference = self.resumed if self.resumed is not None and self.resumed.tensors else before
        gaps = [abs(reference.magnitude - self.base.magnitude)]
        gaps += [abs(after.magnitude - before.magnitude) for before, after in self.later if before and after]
        return all(next_gap > CARRIED * gap for gap, next_gap in pairwise(gaps))


def digest_of(variable: Variable | None) -> str | None:
    """None if the variable does not exist."""
    return None if variable is None else variable.digest
