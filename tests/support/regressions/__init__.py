"""Ordinary scripts, each written to defeat one of Holdfast's rules, and their comparison with plain Python.

table.txt and frameworks.txt have the scripts. A header `== name` starts one, and `== name: stops` one that cannot
resume exactly, so that its job must stop. Each follows prelude.txt, writes files to `out/`, and calls `report()`.

To add a release's scripts, list its new rules as "if Holdfast sees X, it concludes Y", and find scripts in which X
holds and Y does not.
"""

import re
import sys
from dataclasses import dataclass
from pathlib import Path

from support import jobs

FOLDER = Path(__file__).parent
LAUNCHES_MAX = 3
OPTIONS = ("--experiment", "experiment")


@dataclass(frozen=True)
class Script:
    source: str
    stops: bool


def _read_table(file):
    prelude = (FOLDER / "prelude.txt").read_text()
    rows = re.findall(r"^== (\w+)(: stops)?\n(.*?)(?=^== |\Z)", (FOLDER / file).read_text(), re.MULTILINE | re.DOTALL)
    return {name: Script(prelude + body, bool(stops)) for name, stops, body in rows}


SCRIPTS = _read_table("table.txt")
FRAMEWORK_SCRIPTS = _read_table("frameworks.txt")


def _write(folder, script):
    (folder / "out").mkdir(parents=True)
    (folder / "train.py").write_text(script.source)
    return folder / "train.py"


def files(folder):
    """The script's files. Repeated steps write their lines again, so each line counts once."""
    found = (path for path in (folder / "out").rglob("*") if path.is_file())
    return {str(path.relative_to(folder)): list(dict.fromkeys(path.read_text().splitlines())) for path in found}


def run_plainly(folder, script):
    """Run it without Holdfast, and return its files."""
    ended = jobs.execute(folder, [sys.executable, str(_write(folder, script))], env={"MODE": "plain"})
    assert ended.code == 0, ended.err
    return files(folder)


def extend(folder, script):
    """Launch it with half of its steps, and then with all. Returns both launches."""
    path = _write(folder, script)
    return [jobs.job(folder, 1, path, steps, options=OPTIONS, env={"MODE": "healthy"}) for steps in ("100", "200")]


def launch(folder, script, mode):
    """Launch it with the defaults, and again while it exits with 75. `mode` is "healthy" or "failing"."""
    path = _write(folder, script)
    ended = []
    while len(ended) < LAUNCHES_MAX and (not ended or ended[-1].code == 75):
        ended.append(jobs.job(folder, 1, path, options=OPTIONS, env={"MODE": mode}, pid_file="agent"))
    return ended
