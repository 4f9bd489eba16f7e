"""Every row of the fault tables in docs/design/fault-model.md names tests for both APIs, and CI runs one."""

from __future__ import annotations

import ast
import re
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[3]
HEADER = ["fault", "detected by", "within", "response", "`Trainer`", "`protect()`"]
TEST = r"`((?:[\w/]+/)?test_\w+\.py)::(test_\w+)`"
CELL = rf"{TEST}(, {TEST})*|Does not apply: \S+( \S+){{2,}}\."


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


def rows() -> list[list[str]]:
    section = (ROOT / "docs/design/fault-model.md").read_text().split("\n## ")[1]
    lines = [line[2:-2].split(" | ") for line in section.splitlines() if line.startswith("| ")]
    assert lines[0] == HEADER
    found = [cells for cells in lines if cells != HEADER]
    assert len(found) > 50
    return found


def test_every_fault_names_a_test_for_each_api_or_says_why_it_does_not_apply():
    for fault, _, _, _, trainer, protect in rows():
        for cell in (trainer, trainer if protect == "same test" else protect):
            assert re.fullmatch(CELL, cell), f"neither tests nor a reason in {cell!r}: {fault}"
            for file, function in re.findall(TEST, cell):
                assert function in functions_of(file), f"no function {function!r} in {file}: {fault}"


def test_every_fault_has_a_test_that_ci_runs():
    for fault, *_, trainer, protect in rows():
        tests = [(file, name) for file, name in re.findall(TEST, trainer + protect) if not file.startswith("interop/")]
        assert not all(functions_of(file)[name] for file, name in tests), f"no test in CI: {fault}"
