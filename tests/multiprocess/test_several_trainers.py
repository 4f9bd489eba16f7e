"""A script that trains twice is one job: its second trainer survives failures as the first does."""

from __future__ import annotations

import json
from pathlib import Path

import torch

from holdfast.launcher.observe.records import open_run

from support import jobs

ROOT = Path(__file__).resolve().parents[2]
TWICE = ROOT / "tests" / "support" / "scripts" / "twice.py"


def test_kills_between_two_trainers_and_in_the_second_leave_the_bits_of_one_process(tmp_path: Path) -> None:
    """The second trainer has one more layer, so layers move. A replacement runs the script from the top."""
    reference = jobs.reference(tmp_path / "reference", TWICE)
    folder = tmp_path / "job"
    # Before "commit", the copy of the previous step may be incomplete.
    faults = ["rank=1,step=6,at=commit,kind=kill", "rank=0,step=8,at=applied,kind=kill"]
    out = ("--out", str(folder / "out"), "--die", "0")
    run = jobs.job(folder, 2, TWICE, *out, faults=faults, options=("--checkpoint-dir", str(tmp_path / "saved")))
    assert run.code == 0, run.err
    assert run.started() == {0: 3, 1: 2}, run.err
    found, expected = run.state(), reference.state()
    assert found.keys() == expected.keys()
    assert [name for name in expected if not torch.equal(found[name], expected[name])] == []
    assert run.told(0) == run.told(1) == reference.told()
    formed = [(event.get("trainer", 1), event["resume_step"]) for event in run.events if event["event"] == "formed"]
    assert formed[0] == (1, 0)
    assert formed[-2:] == [(2, 5), (2, 7)], "the second trainer's steps are its own"
    caught = [(event["trainer"], event["rank"], event["step"]) for event in run.events if event["event"] == "caught_up"]
    assert set(caught[-2:]) == {(1, 1, 4), (1, 0, 4)}
    saved = {str(path.parent.relative_to(tmp_path / "saved")) for path in (tmp_path / "saved").rglob("COMMIT")}
    assert saved == {"step-00000004", "trainer-2/step-00000009"}
    written = [json.dumps(event) for event in run.events if event["event"] == "checkpoint_written"]
    assert len(written) == 2, written
    positions = open_run(str(folder)).model.steps.curve()["position"]
    assert list(positions) == list(range(1, 4 + 9 + 1)), "in a report the second trainer's steps follow the first's"
