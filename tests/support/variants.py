"""Divides the parameters and seeds of a test between CI and the long tests."""

import os
from collections.abc import Iterable
from typing import Any

import pytest
from hypothesis import settings

LONG = "HOLDFAST_LONG" in os.environ


def long_except(values: Iterable[Any], *short: Any) -> list[Any]:
    """The values of one parameter, each marked `long` unless it is among `short`."""
    values = list(values)
    assert short, "mark the test itself"
    assert all(value in values for value in short), f"{short} are not all among {values}"
    return [pytest.param(value, marks=() if value in short else pytest.mark.long) for value in values]


def sample_size(short: int, long: int) -> int:
    """How many seeds or examples to try: `short` in CI, and `long` times HOLDFAST_LONG in the long tests."""
    return long * int(os.environ.get("HOLDFAST_LONG", "0")) or short


def scaled(given: settings) -> settings:
    """Hypothesis settings with a sample of the examples in CI, and more, random ones if HOLDFAST_LONG is over 1."""
    full = given.max_examples
    count = sample_size(min(full, max(10, full // 10)), full)
    return settings(given, max_examples=count, derandomize=count <= full)
