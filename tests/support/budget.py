"""CI's budget, and tests/costs.txt, which has the processor time of each test file in units of reference_job.py."""

import fcntl
import runpy
from collections.abc import Mapping
from functools import cache
from pathlib import Path

BUDGET = 12_150
"""Lower it when tests go, and do not raise it: a new job must join or displace another."""
TABLE = "tests/costs.txt"


@cache
def ci_arguments(root: Path) -> tuple[str, ...]:
    """The folders, files and single tests that the parts of .ci/run pass to pytest."""
    return runpy.run_path(str(root / "noxfile.py"))["CI_TESTS"]


def ci_files(root: Path) -> set[str]:
    files = set()
    for argument in ci_arguments(root):
        path = root / argument.partition("::")[0]
        files.update(path.rglob("test_*.py") if path.is_dir() else [path])
    return {str(file.relative_to(root)) for file in files}


def _parse(text: str) -> dict[str, float]:
    return {name: float(cost) for cost, name in map(str.split, text.splitlines())}


def recorded(root: Path) -> dict[str, float]:
    with (root / TABLE).open() as table:
        fcntl.flock(table, fcntl.LOCK_SH)
        return _parse(table.read())


def record(root: Path, measured: Mapping[str, float]) -> None:
    """Update these entries, and drop those of files that CI does not run. The parts of CI call this concurrently."""
    files = ci_files(root)
    with (root / TABLE).open("r+") as table:
        fcntl.flock(table, fcntl.LOCK_EX)
        costs = {**_parse(table.read()), **measured}
        table.seek(0)
        table.writelines(f"{costs[name]:.1f} {name}\n" for name in sorted(files & costs.keys()))
        table.truncate()


def violations(costs: Mapping[str, float], files: set[str], budget: float) -> list[str]:
    lines = [f"{name} has no entry: run it with --record-costs" for name in sorted(files - costs.keys())]
    lines += [f"{name} has an entry, but CI does not run it: delete the entry" for name in sorted(costs.keys() - files)]
    total = sum(costs.values())
    if total > budget:
        lines.append(f"the total of {total:.1f} exceeds the budget of {budget}: let a new job join or displace another")
    return lines
