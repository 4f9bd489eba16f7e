"""Every row of the fault table in docs/design/fault-model.md names test functions that exist, and CI runs one."""

from __future__ import annotations

import ast
import re
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[3]


@cache
def functions_of(file: str) -> dict[str, bool]:
    """The functions of a test file, each with whether it or the whole file is marked `long`."""
    body = ast.parse((ROOT / "tests" / ("" if "/" in file else "multiprocess") / file).read_text()).body
    assigned = [ast.unparse(node) for node in body if isinstance(node, ast.Assign)]
    all_long = any(line.startswith("pytestmark") and "mark.long" in line for line in assigned)
    return {
        node.name: all_long or "pytest.mark.long" in map(ast.unparse, node.decorator_list)
        for node in body
        if isinstance(node, ast.FunctionDef)
    }


def test_every_fault_has_a_test_that_ci_runs():
    table = (ROOT / "docs/design/fault-model.md").read_text().partition("\n## ")[0]
    rows = [line.split(" | ") for line in table.splitlines() if line.startswith("| ")][1:]
    assert len(rows) > 50
    for fault, *_, named in rows:
        if named == "same |":
            continue
        tests = re.findall(r"`((?:[\w/]+/)?test_\w+\.py)(?:::(\w+))?`", named)
        for file, function in tests:
            assert function in functions_of(file), f"no function {function!r} in {file}: {fault}"
        assert not all(functions_of(file)[function] for file, function in tests), f"no test in CI: {fault}"
