"""A Trainer that repeats many steps restores the state that changes in each, although it retains few copies of it."""

from pathlib import Path

import pytest

from support import jobs

SCRIPT = Path(__file__).resolve().parents[1] / "support" / "scripts" / "long_repeat.py"


@pytest.mark.parametrize(
    ("ranks", "every", "arguments"),
    [
        (4, "20", ()),
        pytest.param(2, "20", ("state",), marks=pytest.mark.long),
        pytest.param(2, "auto", ("state",), marks=pytest.mark.long),
        pytest.param(4, "auto", ("state",), marks=pytest.mark.long),
    ],
    ids=str,
)
def test_a_failure_among_the_repeated_steps_gives_the_bits_of_a_plain_loop(tmp_path, ranks, every, arguments):
    ended = jobs.job(tmp_path, ranks, SCRIPT, *arguments, options=("--snapshot-every", every, "--mtbf", "999d"))
    assert ended.code == 0, ended.err
    assert ended.out.count("equal") == ranks
    assert "NOT exact" not in ended.err
    if every != "auto":
        assert ended.started() == {0: 2, 1: 2} | ({2: 1, 3: 2} if ranks == 4 else {})
        assert {event["resume_step"] for event in ended.events if event["event"] == "recovery"} == {20}
