"""State that a script has not declared comes back after a kill and a requeue, or the job stops with its checkpoint."""

import pytest

from support import planted_state
from support.planted_state import KINDS, PLACES, launches, plain_result, script

RESTORED = [name for name, kind in KINDS.items() if not kind.stops]
STOPPING = [name for name, kind in KINDS.items() if kind.stops]
IN_CI = ("list_iterator", "local", False)
EVERY_FOUR = ("--snapshot-every", "4")
"""With automatic snapshots, one rank would go back to the first step after the kill."""


def assert_right(folder, planted, **options):
    source = script(planted)
    ended, result = launches(folder / "job", source, **options)
    assert [launch.code for launch in ended] == [75, 0], ended[-1].err
    assert ended[0].started() == {0: 2}
    assert result == plain_result(folder / "plain", source), ended[0].err + ended[1].err
    return "".join(launch.err for launch in ended)


def test_all_kinds_in_all_places_come_back_together_without_a_warning(tmp_path):
    output = assert_right(tmp_path, [(name, place) for name in RESTORED for place in PLACES], options=EVERY_FOUR)
    assert not [word for word in ("loses", "lacks", "not given", "NOT exact") if word in output], output


@pytest.mark.long
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("name", RESTORED)
def test_each_kind_comes_back_alone(tmp_path, name, place):
    assert_right(
        tmp_path,
        [(name, place)],
        options={"global": (), "local": ("--snapshot-every", "1"), "attribute": EVERY_FOUR}[place],
    )


@pytest.mark.parametrize(
    ("name", "place", "kills"),
    [
        pytest.param(name, place, kills, marks=() if (name, place, kills) == IN_CI else pytest.mark.long)
        for name in STOPPING
        for place in PLACES
        for kills in (True, False)
    ],
)
def test_what_cannot_come_back_stops_the_job_before_it_has_a_result(tmp_path, name, place, kills):
    ended, result = launches(tmp_path, script([(name, place)]), kills=kills, options=EVERY_FOUR)
    assert ([launch.code for launch in ended], result) == ([1] if kills else [75, 1], None), ended[-1].err
    (error,) = ended[-1].errors
    assert "stopped instead of continuing inexactly" in error
    assert "--allow-inexact" in error
    newest = max(int(path.name.removeprefix("step-")) for path in (tmp_path / "experiment").glob("step-*"))
    assert 0 < newest <= (planted_state.KILLED_IN if kills else planted_state.STOPPED_IN + 3)
