"""A script's own variables come back after a kill, so a worse model never replaces its best one."""

import pytest

from support import jobs
from support.protect_jobs import SCRIPTS

SCRIPT = SCRIPTS / "best_score.py"

pytestmark = [pytest.mark.job, pytest.mark.long]


@pytest.mark.parametrize("every", ["1", "auto"])
def test_the_best_score_and_an_epochs_sums_are_those_of_plain_pytorch(tmp_path, every):
    faults = ["rank=0,step=14", "rank=0,step=21"]
    ended = jobs.job(tmp_path / "killed", 1, SCRIPT, "protected", faults=faults, options=("--snapshot-every", every))
    assert (ended.code, ended.started()) == (0, {0: 3}), ended.err
    assert ended.out == jobs.reference(tmp_path / "unbroken", SCRIPT, "plain").out != ""
    assert "loses" not in ended.err
