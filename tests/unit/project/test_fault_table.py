"""Every row of the fault tables in tests/faults.md names tests for both APIs, and CI runs one for each."""

import ast
import os
import re
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

from support.fault_table import ROOT, TEST, path_of, rows

CELL = rf"{TEST}(, {TEST})*|Does not apply: \S+( \S+){{2,}}\."
OTHER_API = {"Trainer": r"\b(ddp|fsdp2?|protect|script)\b", "protect()": r"\btrainer\b"}
"""A test whose parameters match this says nothing about the API."""


@cache
def functions_of(file: str) -> set[str]:
    body = ast.parse((ROOT / path_of(file)).read_text()).body
    return {node.name for node in body if isinstance(node, ast.FunctionDef)}


def collected_in_ci(paths: set[Path]) -> list[tuple[str, str, str]]:
    """The path, the function and the parameters of each test that is not marked `long`."""
    environment = {name: value for name, value in os.environ.items() if name != "HOLDFAST_LONG"}
    command = [sys.executable, "-m", "pytest", "--collect-only", "--verbosity=-1", *sorted(paths)]
    listed = subprocess.run(
        command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=300, check=False
    )
    assert listed.returncode == 0, listed.stdout + listed.stderr
    return re.findall(r"^(\S+)::(\w+)(.*)", listed.stdout, re.MULTILINE)


def test_every_fault_names_a_test_for_each_api_or_says_why_it_does_not_apply():
    for fault, _, _, _, trainer, protect in rows():
        for cell in (trainer, trainer if protect == "same test" else protect):
            assert re.fullmatch(CELL, cell), f"neither tests nor a reason in {cell!r}: {fault}"
            for file, function in re.findall(TEST, cell):
                assert function in functions_of(file), f"no function {function!r} in {file}: {fault}"


@pytest.mark.slow("collects most test files of real jobs")
def test_ci_runs_a_test_of_every_fault_for_each_api():
    named = {
        (fault, api): {
            (path_of(file), name) for file, name in re.findall(TEST, cell) if not file.startswith("interop/")
        }
        for fault, *_, trainer, protect in rows()
        for api, cell in (("Trainer", trainer), ("protect()", trainer if protect == "same test" else protect))
        if not cell.startswith("Does not apply")
    }
    collected = collected_in_ci({path for tests in named.values() for path, _ in tests})
    in_ci = {
        api: {(Path(path), name) for path, name, parameters in collected if not re.search(other, parameters, re.I)}
        for api, other in OTHER_API.items()
    }
    assert [(fault, api) for (fault, api), tests in named.items() if not tests & in_ci[api]] == []
