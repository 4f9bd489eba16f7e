"""Jobs whose setup was not written to run twice."""

import os
import re
from pathlib import Path

from support import jobs

SCRIPT = Path(__file__).resolve().parents[1] / "support/scripts/repeated.py"


def test_a_restart_keeps_the_jobs_files_and_a_child_program_runs_by_itself(tmp_path: Path) -> None:
    ended = jobs.job(tmp_path, 2, SCRIPT, "clears", options=("--max-restarts", "2"))
    assert ended.code == 0, ended.err
    assert ended.started() == {0: 6, 1: 6}, "of the setup's four failures, only the last counts as a restart"
    assert ended.out.count("setup sees 0") == 5
    assert sorted(os.listdir(tmp_path / "results")) == list("012345678")
    header, *steps = (tmp_path / "out/log").read_text().split()
    assert (header, list(dict.fromkeys(steps))) == ("header", list("012345678"))
    assert sorted(os.listdir(tmp_path / "out")) == ["last.pt", "log"]
    assert "probe fresh [0, 1]" in ended.out
    assert "was not given" not in ended.err, "the average comes back with the script's variables"
    assert [one["exact"] for one in ended.events if one["event"] == "recovery"] == [True]


def test_a_restart_that_exits_early_fails_the_job_with_its_state_saved(tmp_path: Path) -> None:
    ended = jobs.job(tmp_path, 2, SCRIPT, "exits", options=("--checkpoint-dir", "saved"))
    assert ended.code == 1, ended.err
    (error,) = ended.errors
    assert re.search(r"rank 0 exited with code 0 .* failed when repeated: sys.exit\(\) at repeated.py:\d+", error)
    assert list(tmp_path.glob("saved/step-*/COMMIT"))
    assert (tmp_path / "out/log").read_text().startswith("header\n0\n")
