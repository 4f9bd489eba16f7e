"""The values that TRL's trainers collect in each step, and of which they log the mean."""

import math
from collections import defaultdict
from itertools import filterfalse
from typing import Any

from ....base.requirements import warn_at_start
from .table import TRL

Sums = dict[str, tuple[float, int, bool]]
"""For each metric: the sum and the count of its numbers, and whether it has a NaN, which some trainers skip."""


def _is_nested(metrics: dict[str, Any]) -> bool:
    return isinstance(metrics, defaultdict) and metrics.default_factory not in (None, list)


def _collected(trainer: Any) -> dict[str, list[float]]:
    is_trls = any(kind.__module__.startswith("trl.") for kind in type(trainer).__mro__)
    by_mode = vars(trainer).get("_metrics", vars(trainer).get("_stored_metrics")) if is_trls else None
    training = None
    if isinstance(by_mode, dict):  # DPOTrainer before TRL 1.0 creates the entry in its first step.
        training = by_mode["train"] if _is_nested(by_mode) else by_mode.get("train")
    if is_trls and not isinstance(training, dict):
        warn_at_start(
            f"{type(trainer).__name__} lacks the _metrics of TRL {TRL.newest}, so the first means that it logs after a "
            "recovery omit the earlier steps; the weights are not affected"
        )
    return training if isinstance(training, dict) else {}


def unlogged_sums(trainer: Any) -> Sums:
    """What the next log entry needs of the steps so far. Its size does not depend on the logging interval."""
    sums: Sums = {}
    for name, values in _collected(trainer).items():
        if type(values) is list and set(map(type, values)) <= {int, float}:
            numbers = list(filterfalse(math.isnan, values))
            sums[name] = sum(numbers), len(numbers), len(numbers) < len(values)
    return sums


def restore_sums(trainer: Any, sums: Sums) -> None:
    """Give the trainer lists that have these sums and counts."""
    collected = _collected(trainer)
    collected.clear()
    for name, (total, count, has_nan) in sums.items():
        collected[name] = [total, *[0.0] * count][:count] + [math.nan] * has_nan
