"""What a launch makes of the skips that a checkpoint has stored."""

import pytest

from holdfast.proto.errors import ConfigError
from holdfast.proto.messages.skips import Skip
from holdfast.proto.recovery.skips import SkipLedger, parse_steps


@pytest.mark.parametrize(
    ("limit", "requested", "omitted"),
    [(2, "", [2, 3, 6, 7]), (0, "", [2, 3]), (2, "none", [6, 7]), (2, "9:9", [6, 7, 9])],
)
def test_a_launch_repeats_the_stored_skips_unless_its_options_replace_them(
    limit: int, requested: str, omitted: list[int]
) -> None:
    earlier = SkipLedger(1, "2:3")
    earlier.add([Skip(6, 7, 0, 6), Skip(2, 2, 0, 1, is_requested=True)])
    ledger = SkipLedger(limit, requested)
    ledger.load(earlier.encoded())

    assert list(filter(ledger.covers, range(12))) == omitted
    assert {batch + 1 for _, batch in ledger.failed_batches()} == {2, 7}.intersection(omitted)
    assert ledger.failure(1, Skip(9, 9), trigger="error", what="").used == (6,)


def test_several_ranges_are_all_skipped_and_stored() -> None:
    ledger = SkipLedger()
    ledger.load(SkipLedger(0, "7:7,2:3").encoded())

    assert list(filter(ledger.covers, range(12))) == [2, 3, 7]


@pytest.mark.parametrize("text", ["5", "0:3", "4:3", "1:", "-1:2", "1:2:3", "a:b"])
def test_a_range_that_names_no_steps_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="FIRST:LAST"):
        parse_steps(text)
