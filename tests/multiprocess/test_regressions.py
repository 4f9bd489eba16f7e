"""With the defaults, an ordinary script writes the files that it writes in plain Python, or its job stops."""

import pytest

from support import regressions
from support.regressions import SCRIPTS

pytestmark = [pytest.mark.job, pytest.mark.long]
EXTENSIBLE = [name for name, script in SCRIPTS.items() if "epochs(N // 20)" in script.source and not script.stops]


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_healthy_job_has_the_results_of_plain_python(tmp_path, name):
    (ended,) = regressions.launch(tmp_path / "job", SCRIPTS[name], "healthy")
    assert ended.code == 0, ended.err
    assert regressions.files(tmp_path / "job") == regressions.run_plainly(tmp_path / "plain", SCRIPTS[name])


@pytest.mark.parametrize("name", [name for name, script in SCRIPTS.items() if not script.stops])
def test_kills_and_a_requeue_change_no_result(tmp_path, name):
    ended = regressions.launch(tmp_path / "job", SCRIPTS[name], "failing")
    assert [launch.code for launch in ended] == [75, 0], ended[-1].err
    assert regressions.files(tmp_path / "job") == regressions.run_plainly(tmp_path / "plain", SCRIPTS[name])


@pytest.mark.parametrize("name", [name for name, script in SCRIPTS.items() if script.stops])
def test_a_job_that_cannot_resume_exactly_stops_with_a_checkpoint(tmp_path, name):
    ended = regressions.launch(tmp_path, SCRIPTS[name], "failing")[-1]
    assert ended.code == 1, ended.err
    assert "stopped instead of continuing inexactly" in ended.err
    assert list(tmp_path.glob("experiment/step-*"))
    assert "out/result" not in regressions.files(tmp_path)


@pytest.mark.parametrize("name", EXTENSIBLE)
def test_a_finished_job_continues_with_more_steps(tmp_path, name):
    ended = regressions.extend(tmp_path / "job", SCRIPTS[name])
    assert [launch.code for launch in ended] == [0, 0], ended[-1].err
    assert regressions.files(tmp_path / "job") == regressions.run_plainly(tmp_path / "plain", SCRIPTS[name])
