"""Runs the commands that users type, as fresh processes."""

import json
import os
import subprocess
import sys
from pathlib import Path

from support.stacks import SCRIPTS, kills

DEADLINE_S = 1200


def environment(folder: Path, **variables: str) -> dict[str, str]:
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    modules = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(SCRIPTS)]))
    own = {"PATH": path, "PYTHONPATH": modules, "OMP_NUM_THREADS": "1", "DS_ACCELERATOR": "cpu"}
    own["HF_HUB_OFFLINE"] = "1"
    return {**os.environ, **own, "GLOO_SOCKET_IFNAME": "lo", "HF_DATASETS_CACHE": str(folder / "cache"), **variables}


def run(folder: Path, command: list[str], code: int = 0, **variables: str) -> str:
    folder.mkdir(exist_ok=True)
    with open(log := folder / "output.log", "w") as file:
        streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
        ended = subprocess.run(command, cwd=folder, env=environment(folder, **variables), timeout=DEADLINE_S, **streams)
    assert ended.returncode == code, log.read_text()
    return log.read_text()


def assert_survives_a_kill(
    tmp_path: Path, command: list[str], result: str, step: int = 8, rank: int = 1, **variables: str
) -> None:
    """`result` is a pattern that matches one file of each run."""
    run(tmp_path / "original", command, **variables)
    holdfast = ["python", "-m", "holdfast.launcher.cli", "run", "--protect", "--events", "events.jsonl"]
    output = run(tmp_path / "killed", [*holdfast, *kills(step, rank=rank), *command], **variables)
    events = map(json.loads, (tmp_path / "killed" / "events.jsonl").read_text().splitlines())
    (recovery,) = [event for event in events if event["event"] == "recovery"]
    assert recovery["exact"], output
    assert recovery["resume_step"] > 0
    assert "--protect:" not in output
    (original,) = (tmp_path / "original").glob(result)
    (killed,) = (tmp_path / "killed").glob(result)
    assert killed.read_bytes() == original.read_bytes(), output


def written(path: Path, **fields: object) -> str:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(fields))  # JSON is also YAML
    return str(path)
