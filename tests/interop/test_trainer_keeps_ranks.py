"""An unmodified transformers script under --keep-ranks."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

STACKS = Path(__file__).parent / "stacks"


def train(folder: Path, *options: str) -> tuple[str, list[dict]]:
    """The script's result, and the job's events."""
    folder.mkdir()
    command = [sys.executable, "-m", "holdfast.launcher.cli", "run", "--nproc-per-node", "2", "--protect", *options]
    command += ["--events", str(events := folder / "events.jsonl"), str(STACKS / "trainer.py"), "--out", str(folder)]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(STACKS), os.environ.get("PYTHONPATH", "")])}
    ended = subprocess.run(command, capture_output=True, text=True, cwd=folder, timeout=600, env=environment)
    assert (ended.returncode, "Traceback" in ended.stderr) == (0, False), ended.stdout + ended.stderr
    return (folder / "final.json").read_text(), [json.loads(line) for line in events.read_text().splitlines()]


@pytest.mark.slow("jobs that import transformers")
@pytest.mark.long
def test_the_healthy_rank_of_a_trainer_stays_within_an_epoch_and_the_result_is_unchanged(tmp_path: Path) -> None:
    pytest.importorskip("transformers")
    faults = "rank=0,step=4,at=commit;rank=1,step=9,at=user;rank=0,step=12,at=commit"
    result, events = train(tmp_path / "broken", "--keep-ranks", "--faults", faults)
    recoveries = [one for one in events if one["event"] == "recovery"]
    assert [one["kept_ranks"] for one in recoveries[:2]] == [[1], [0]], recoveries
    assert [one["exact"] for one in recoveries] == [True] * 3
    assert result == train(tmp_path / "unbroken")[0]
