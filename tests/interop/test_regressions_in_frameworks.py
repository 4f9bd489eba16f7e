"""An unmodified script of transformers or Lightning writes the files that it writes in plain Python."""

import pytest

from support import regressions
from support.regressions import FRAMEWORK_SCRIPTS


@pytest.mark.parametrize("name", FRAMEWORK_SCRIPTS)
def test_kills_and_a_requeue_change_no_result(tmp_path, name):
    script = FRAMEWORK_SCRIPTS[name]
    ended = regressions.launch(tmp_path / "job", script, "failing")
    assert [launch.code for launch in ended] == [75, 0], ended[-1].err
    assert regressions.files(tmp_path / "job") == regressions.run_plainly(tmp_path / "plain", script)
