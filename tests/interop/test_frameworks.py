"""transformers, Lightning and Accelerate: killing a rank twice changes no loss."""

import importlib.util
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).resolve().parents[2]
FIXTURE = Path(__file__).parent / "fixtures" / "frameworks_run.py"
DEADLINE_S = 400.0
"""transformers and Lightning alone take their time to import, and each process that comes later does it again."""
RANKS = 2

Told = dict[int | str, list[Any]]


def told(file: Path) -> Told:
    """What a rank computed in each step. A step that is repeated after a failure must give the same values."""
    found: Told = {}
    for line in file.read_text().splitlines():
        step, *values = json.loads(line)
        assert found.setdefault(step, values) == values, (
            f"step {step} of {file.name} was another when it was done again"
        )
    return found


def run(folder: Path, example: str, *options: str) -> tuple[list[Told], list[dict[str, Any]]]:
    """What each rank computed, and the recoveries."""
    folder.mkdir()
    events = folder / "events.jsonl"
    command = [sys.executable, "-m", "holdfast.launcher.cli", "run", "--nproc-per-node", str(RANKS)]
    command += ["--events", str(events), *options, str(FIXTURE), str(ROOT / "examples" / example), str(folder)]
    ended = subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        cwd=folder,
        timeout=DEADLINE_S,
        env={**os.environ, "OMP_NUM_THREADS": "1", "PYTHONSAFEPATH": "1"},
        check=False,
    )
    assert ended.returncode == 0, ended.stdout
    lines = map(json.loads, events.read_text().splitlines())
    return [told(folder / f"rank-{rank}.jsonl") for rank in range(RANKS)], [
        e for e in lines if e["event"] == "recovery"
    ]


@pytest.mark.slow("two jobs each, whose processes import the framework again after each failure")
@pytest.mark.parametrize(("framework", "steps"), [("transformers", 21), ("lightning", 21), ("accelerate", 40)])
def test_a_rank_killed_twice_leaves_every_loss_and_the_last_state_as_they_were(
    framework: str, steps: int, lab: Any, tmp_path: Path
) -> None:
    if importlib.util.find_spec(framework) is None:
        pytest.skip(f"{framework} is not installed: make test-interop")
    example = f"protect_{framework}.py"
    unbroken, _ = run(tmp_path / "unbroken", example)
    assert [list(rank) for rank in unbroken] == [[*range(1, steps + 1), "end"]] * RANKS
    assert unbroken[0][1] != unbroken[1][1], "each rank has its own batches"
    # In the middle of an epoch, and as the first step of another one is committed.
    faults = f"rank=1,step=5,at=commit,kind=kill;rank=0,step={2 * steps // 3 + 1},at=commit,kind=kill"
    broken, recoveries = run(tmp_path / "broken", example, "--faults", faults)
    assert broken == unbroken
    assert [event["outcome"] for event in recoveries] == ["verified"] * 2, recoveries
    assert all(event["exact"] and event["step_before"] - event["resume_step"] <= 2 for event in recoveries)


@pytest.mark.slow("two jobs that import Lightning")
def test_lightning_callbacks_that_unfreeze_accumulate_and_average_are_unaffected_by_a_kill(tmp_path: Path) -> None:
    if importlib.util.find_spec("lightning") is None:
        pytest.skip("lightning is not installed: make test-interop")
    script = str(FIXTURE.with_name("lightning_callbacks.py"))
    unbroken, _ = run(tmp_path / "unbroken", script)
    faults = ";".join(f"rank=1,step={step},at=commit,kind=kill" for step in (4, 7, 12))
    broken, recoveries = run(tmp_path / "broken", script, "--faults", faults)
    assert broken == unbroken
    assert [event["exact"] for event in recoveries] == [True] * 3
    assert (tmp_path / "broken" / "average").read_text() == (tmp_path / "unbroken" / "average").read_text()
