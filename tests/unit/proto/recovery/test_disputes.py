"""Only a difference on which two new processes agree shows lost state."""

import math

import pytest

from holdfast.proto.messages.fingerprint import BATCH, GRADIENT_SUMS, GRADIENTS, INDICES, INPUTS, RATES
from holdfast.proto.recovery.disputes import Level, Verdict, packed_sums, weigh


@pytest.mark.parametrize(
    ("now", "first", "disputed", "siblings", "verdict"),
    [
        ({1}, (), (), (), Verdict.UNKNOWN),
        ({1, 2}, {1}, (), (), Verdict.EQUAL),
        ({2}, {1}, (), (), Verdict.UNCLEAR),
        ({1}, {1}, {2}, {2}, Verdict.EQUAL),
        ({2}, {1}, {2}, {2}, Verdict.LOST),
        ({3}, {1}, {2}, {2}, Verdict.NOISE),
        ({3}, {1}, {2}, (), Verdict.UNCLEAR),
        ({2}, (), (), {1}, Verdict.NOISE),
        ({2}, (), {2}, (), Verdict.LOST),
        ({3}, (), {2}, (), Verdict.UNKNOWN),
    ],
)
def test_the_verdict_on_a_part(now, first, disputed, siblings, verdict):
    assert weigh(BATCH, now, first=first, disputed=disputed, siblings=siblings) is verdict


@pytest.mark.parametrize(
    ("second", "third", "verdict"),
    [(1.05, None, Verdict.EQUAL), (math.inf, None, Verdict.EQUAL), (2, 2.004, Verdict.LOST), (2, 2.1, Verdict.NOISE)],
)
def test_sums_of_gradients_are_compared_within_the_noise(second, third, verdict):
    def sums(factor):
        return {packed_sums([factor * value for value in (3e4, -1e4, 2e3, 5e4)])}

    earlier = sums(second) if third else ()
    assert weigh(GRADIENT_SUMS, sums(third or second), first=sums(1), disputed=earlier, siblings=earlier) is verdict


def test_only_other_data_is_a_loss_of_data():
    parts = (RATES, INDICES + "Sampler", BATCH, INPUTS, GRADIENTS)
    assert [Level.of(part).loss for part in parts] == ["all", "data", "data", "data", "all"]
    assert sorted(parts, key=Level.of) == list(parts)
