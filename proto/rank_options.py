"""The options of `holdfast run` that reach the ranks, as JSON in one environment variable. No I/O.

A script may read a few options, such as --resume-step, so those have variables of their own (env.py).
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, fields
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from . import env
from .recovery.interval import MTBF_S, Every

if TYPE_CHECKING:
    from .recovery.fallback import Mode

GRACE_S: Final = 20.0
"""The default of --checkpoint-grace."""
SETTLE_FRACTION: Final = 0.25
"""Fraction of the grace period in which the ranks may finish their step and snapshot it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RankOptions:
    """The values of the options with these names. A rank without an agent has the defaults."""

    experiment: str = ""
    protect: bool = False
    recovery: Mode = "exact"
    snapshots: bool = True
    snapshot_every: Every = 0
    """Steps between snapshots. 0 leaves the choice to the script."""
    mtbf_s: float = MTBF_S
    warm_standbys: bool = False
    keep_global_batch: bool = False
    no_keep_global_batch: bool = False
    zero: str = ""
    transport: str = "auto"
    skip_bad_steps: int = 0
    skip_steps: str = ""
    audit_every: int = 0
    allow_inexact: str = ""
    min_ranks: int = 0
    """The fewest ranks that the job continues with when lost ranks cannot be replaced; 0 means that it needs all."""
    max_ranks: int = 0
    """The number of ranks that the job may grow to; 0 if it cannot grow."""
    host_lease_s: float = 0.0
    grace_s: float = GRACE_S
    faults: str = ""

    def of_ranks(self) -> dict[str, Any]:
        """These options by name, without the fields of a subclass."""
        return {field.name: getattr(self, field.name) for field in fields(RankOptions)}

    def environment(self) -> dict[str, str]:
        """The variable that passes these options to a rank."""
        return {env.OPTIONS: json.dumps(self.of_ranks())}


def options_in(environment: Mapping[str, str]) -> RankOptions:
    """The options of a process with this environment."""
    return _decoded(environment.get(env.OPTIONS, "{}"))


@cache
def _decoded(text: str) -> RankOptions:
    return RankOptions(**json.loads(text))
