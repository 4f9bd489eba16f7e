"""`holdfast chaos` on a real job. Faults of whole hosts are in `holdfast bench campaign soak`."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support import jobs, warm
from support.hosts import wait_for

HELPERS = Path(__file__).resolve().parents[1] / "support"
HOLDFAST = [sys.executable, "-m", "holdfast.launcher.cli"]


def chaos(folder: Path, options: str, run: str, steps: int) -> tuple[jobs.Ended, dict]:
    """Run a job that does not finish before the last fault has been survived."""
    script = [str(HELPERS / "scripts" / "heldjob.py"), "--steps", str(steps), "--step-seconds", "0.2", "--hurry", "go"]
    command = [*HOLDFAST, "chaos", "--json", "chaos.json", *options.split(), "--", *HOLDFAST, "run", *run.split()]
    environment, log = {**os.environ, "PYTHONSAFEPATH": "1", "XDG_RUNTIME_DIR": str(folder)}, folder / "err"
    with log.open("wb") as err:
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": err}
        process = warm.Popen([*command, *script], cwd=folder, env=environment, start_new_session=True, **streams)
    try:
        wait_for(lambda: "no more faults" in log.read_text() or process.poll() is not None, jobs.DEADLINE_S, "faults")
        (folder / "go").touch()
        ended = jobs.Ended(process.wait(jobs.DEADLINE_S), "", log.read_text(), [], folder)
    finally:
        process.terminate()
    return ended, json.loads((folder / "chaos.json").read_text())


@pytest.mark.slow("descriptors are full for longer than the agent's patience with its coordinator; it sleeps meanwhile")
@pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler")
def test_full_descriptors_a_full_disk_and_a_clock_step_cost_no_recovery_and_a_kill_after_them_is_survived(
    tmp_path: Path,
) -> None:
    (tmp_path / "trace.csv").write_text(
        "0,fd-full,0,5\n1,disk-full,0,1\n2,clock-step,0,0.3\n3,storage-pause-kill,0,1\n"
    )
    ended, report = chaos(
        tmp_path, "--trace trace.csv --storage holdfast-runs", "--checkpoint-dir ckpt --checkpoint-every 8", steps=100
    )
    assert ended.code == 0, ended.err
    assert [(one["survived"], one["generations"] > 0) for one in report["faults"]] == [(True, False)] * 3 + [
        (True, True)
    ]
    assert "has not answered" not in ended.err
    assert report["spans_ms"]["total"]["worst"] > 0


@pytest.mark.long
def test_a_run_that_differs_from_its_reference_fails(tmp_path: Path) -> None:
    losses = {f"1:{step}": 1.0 for step in range(10)}
    (tmp_path / "other.json").write_text(json.dumps({"history": {"losses": losses, "ledgers": [1]}}))
    ended, report = chaos(tmp_path, "--count 0 --reference other.json", "", steps=9)
    assert (ended.code, report["exit_code"], len(report["violations"])) == (3, 0, 2), ended.err


@pytest.mark.long
@pytest.mark.slow("the job sleeps in its steps, so that it outlasts the faults")
def test_wrong_values_are_redone_and_a_failing_device_is_excluded(tmp_path: Path) -> None:
    (tmp_path / "trace.csv").write_text("0,nan,1\n0.2,flip,0\n0.4,device,2\n")
    ended, report = chaos(tmp_path, "--trace trace.csv", "--nproc-per-node 3 --min-ranks 2", steps=100)
    assert (ended.code, report["violations"]) == (0, []), ended.err
    outcomes = [(one["survived"], one["generations"] > 0) for one in report["faults"]]
    assert outcomes == [(True, False), (True, False), (True, True)]
