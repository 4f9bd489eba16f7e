"""The recorded costs cover exactly the files that CI runs, and stay within its budget."""

from pathlib import Path

import pytest

from support import budget

ROOT = Path(__file__).parents[3]


def test_ci_stays_within_its_budget():
    if lines := budget.violations(budget.recorded(ROOT), budget.ci_files(ROOT), budget.BUDGET):
        pytest.fail("\n".join(f"{budget.TABLE}: {line}" for line in lines), pytrace=False)


@pytest.mark.parametrize(
    ("costs", "message"),
    [
        ({"a": 4, "b": 6.1}, "the total of 10.1 exceeds the budget of 10"),
        ({"a": 10}, "b has no entry"),
        ({"a": 4, "b": 6, "c": 0}, "c has an entry, but CI does not run it"),
    ],
)
def test_an_excess_a_missing_entry_and_a_stale_one_are_refused(costs, message):
    (line,) = budget.violations(costs, {"a", "b"}, 10)
    assert line.startswith(message)
