"""This checkout against an earlier commit: recovery.py, overhead.py and engine.py of both, in turns.

    python benchmarks/regression.py REVISION [--rounds 3] [--markdown FILE]

Each side runs its own scripts on its own source, in this environment. Which side begins changes with the round.
Prints a JSON line for each run; in the table a ratio above 1 means that this checkout is slower.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from holdfast.benchmarks.harness.report import Report, add_markdown, markdown, shown, spread

ROOT = Path(__file__).resolve().parents[1]


WHERE = "import json, holdfast.runtime as it; print(json.dumps(dict(file=it.__file__)))"
ONE_KILL = """
import json, pathlib, random, sys, tempfile, recovery
with tempfile.TemporaryDirectory() as folder:
    print(json.dumps(recovery.holdfast(pathlib.Path(folder), "tiny", random.Random(sys.argv[1]))))
"""


def run(tree: Path, *arguments: str) -> dict[str, Any]:
    """The first JSON line that Python prints with these arguments, on that tree's source."""
    paths = f"{tree}/build/links{os.pathsep}{tree}/benchmarks"
    environment = {**os.environ, "PYTHONPATH": paths, "PYTHONSAFEPATH": "1", "OMP_NUM_THREADS": "1"}
    output = subprocess.check_output([sys.executable, *arguments], cwd=tree, env=environment, text=True)
    return json.loads(next(line for line in output.splitlines() if line.startswith("{")))


def recovery(tree: Path, number: int) -> dict[str, float]:
    """Without the peer, which is the same for both."""
    found = run(tree, "-c", ONE_KILL, str(number))
    spans = {"of it reform and restore, ms": found["reform"] + found["restore"]}
    return {"SIGKILL to the next committed step, s": found["recovery_s"], **spans}


def overhead(tree: Path, number: int) -> dict[str, float]:
    """A ratio within one job, and the time itself."""
    found = run(tree, "benchmarks/throughput/snapshot_overhead.py", "--preset", "demo", "--steps", "64")
    return {"step with snapshots / without": found["ratio"]["median"], "step with them, ms": found["with_snapshots_ms"]}


def engine(tree: Path, number: int) -> dict[str, float]:
    """Against the hand-written pipeline in the same processes."""
    found = run(tree, "benchmarks/throughput/engine.py", "--preset", "demo", "--steps", "8")
    return {f"engine / hand-written 1F1B, {clock}": found[clock]["ratio"] for clock in ("wall", "cpu")}


def main() -> None:
    """Unpack the earlier commit, and measure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("revision")
    parser.add_argument("--rounds", type=int, default=3)
    add_markdown(parser)
    arguments = parser.parse_args()
    archive = subprocess.run(["git", "archive", arguments.revision], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        parser.exit(2, f"{arguments.revision} is no commit of this repository\n")
    report, found = Report(arguments.markdown, f"Against {arguments.revision}"), dict[str, dict[str, list[float]]]()
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
        sides = [("old", Path(folder)), ("new", ROOT)]
        for _, tree in sides:
            subprocess.run(["make", "-s", "links"], cwd=tree, check=True)
            (tree / "build/links/holdfast/__init__.py").open("a").close()  # else an installed holdfast comes first
            assert Path(run(tree, "-c", WHERE)["file"]).is_relative_to(tree)
        for number, measure in enumerate([recovery, overhead, recovery, engine] * arguments.rounds):
            for side, tree in sides if number // 4 % 2 else reversed(sides):
                figures = measure(tree, number)
                report.line({"side": side, **figures})
                for name, value in figures.items():
                    found.setdefault(name, {"old": [], "new": []})[side].append(value)
    columns, rows = ["", "old", "new", "new / old"], []
    for name, both in found.items():
        ratio = statistics.median(both["new"]) / statistics.median(both["old"])
        rows.append([name, *(shown(spread(values)) for values in both.values()), f"{ratio:.3f}"])
    print(markdown(columns, rows), file=sys.stderr)
    report.table(columns, rows, "Median (least-most).")
    report.close()


if __name__ == "__main__":
    main()
