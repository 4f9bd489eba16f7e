"""The weighting schemes (kernels) of a merge. Each returns weights that sum to 1. No I/O.

    uniform       1                                  ema         (1 - b) b^(newer ones); the oldest gets the rest
    explicit      given                              last-k      1 for the k newest, else 0
    loss-power    (1 / loss)^a                       step-power  step^a
    loss-exp      exp(-a (loss - min) / (max - min)) step-exp    exp(a step / max)
    score-power   score^a

The penalty `a` is a single number for any number of checkpoints, and 0 makes every kernel uniform. The step determines
which checkpoint is newer. Invariant: a checkpoint's weight does not depend on the order of the arguments.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from ..errors import UsageError

Values = Sequence[float]


def _loss_power(values: Values, penalty: float) -> list[float]:
    low = min(values)
    if low <= 0:
        raise UsageError("loss-power needs losses above 0; use loss-exp for other losses", lowest=low)
    return [(low / value) ** penalty for value in values]


def _loss_exp(values: Values, penalty: float) -> list[float]:
    low, high = min(values), max(values)
    return [math.exp(-penalty * (value - low) / (high - low)) if high > low else 1.0 for value in values]


def _power(values: Values, penalty: float) -> list[float]:
    high = max(values)
    if min(values) < 0 or high <= 0:
        raise UsageError(
            "a power kernel needs non-negative values, at least one above 0", lowest=min(values), highest=high
        )
    return [(value / high) ** penalty for value in values]


def _step_exp(values: Values, penalty: float) -> list[float]:
    high = max(values)
    if high <= 0:
        raise UsageError("step-exp needs a step above 0", highest=high)
    return [math.exp(penalty * (value / high - 1)) for value in values]


KERNELS: Final[Mapping[str, tuple[str, Callable[[Values, float], list[float]]]]] = {
    "loss-power": ("loss", _loss_power),
    "loss-exp": ("loss", _loss_exp),
    "step-power": ("step", _power),
    "step-exp": ("step", _step_exp),
    "score-power": ("score", _power),
}
"""For each kernel, the metric that it needs from every checkpoint and its weighting function."""
MODES: Final = ("uniform", "explicit", "ema", "last-k", *KERNELS, "greedy")


def normalized(raw: Values) -> list[float]:
    """Scale the weights to sum to 1. The sum is rounded only once, so the order of `raw` does not matter."""
    if not raw or any(not math.isfinite(weight) for weight in raw):
        raise UsageError("the weights must be finite numbers", weights=list(raw))
    total = math.fsum(raw)
    if total <= 0:
        raise UsageError("the sum of the weights must be above 0", weights=list(raw))
    return [weight / total for weight in raw]


def kernel(mode: str, values: Values, penalty: float) -> list[float]:
    """Compute weights from one metric value per checkpoint."""
    if not math.isfinite(penalty) or penalty < 0:
        raise UsageError("the penalty must be a finite number of at least 0", penalty=penalty)
    if any(not math.isfinite(value) for value in values):
        raise UsageError("the metric must be a finite number for every checkpoint", values=list(values))
    try:
        return normalized(KERNELS[mode][1](values, penalty))
    except OverflowError:
        raise UsageError("the penalty is too large for these values", penalty=penalty) from None


def ema(steps: Values, beta: float) -> list[float]:
    """Return the weights of an exponential moving average, as if it had been maintained during training."""
    if not 0 <= beta < 1:
        raise UsageError("beta must be at least 0 and below 1", beta=beta)
    ranks = _ranks(steps)
    oldest = len(steps) - 1
    return normalized([beta**newer * (1 - beta if newer < oldest else 1.0) for newer in ranks])


def last(steps: Values, count: int) -> list[float]:
    """Weight the newest `count` checkpoints equally."""
    if not 1 <= count <= len(steps):
        raise UsageError("last-k needs a k from 1 to the number of checkpoints", k=count, checkpoints=len(steps))
    return normalized([1.0 if newer < count else 0.0 for newer in _ranks(steps)])


def explicit(given: Values, count: int) -> list[float]:
    """Scale the given weights to sum to 1. Individual weights may be negative if their sum is positive."""
    if len(given) != count:
        raise UsageError("there must be one weight for each checkpoint", weights=len(given), checkpoints=count)
    return normalized(given)


def _ranks(steps: Values) -> list[int]:
    """Return the number of newer checkpoints for each checkpoint."""
    if len(set(steps)) != len(steps):
        raise UsageError("cannot order two checkpoints that have the same step", steps=list(steps))
    return [sum(other > step for other in steps) for step in steps]
