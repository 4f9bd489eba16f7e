"""The workflow runs what .ci/run does, an unexpected skip fails a run, and long tests run only on request."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]
TESTS = """
import pytest

def test_short(): pass

def test_expected(): pytest.skip("needs a GPU")

@pytest.mark.long
def test_unexpected(): pytest.skip("ip not found")
"""


def test_the_workflow_has_the_parts_of_the_script() -> None:
    (script,) = re.findall(r"^all_parts=\((.+)\)$", (ROOT / ".ci/run").read_text(), re.MULTILINE)
    (matrix,) = re.findall(r"^ +part: \[(.+)\]$", (ROOT / ".github/workflows/ci.yml").read_text(), re.MULTILINE)
    assert matrix.split(", ") == script.split()


def test_only_an_unexpected_skip_fails_a_strict_run_and_long_tests_need_the_variable(tmp_path: Path) -> None:
    (folder := tmp_path / "tests").mkdir()
    shutil.copy(ROOT / "tests/conftest.py", folder)
    (folder / "test_some.py").write_text(TESTS)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = long\n")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("HOLDFAST", "PYTEST"))}

    def run(**variables: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "pytest", "-q", "tests", "--strict-skips"]
        variables |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(ROOT / "tests")}
        return subprocess.run(command, cwd=tmp_path, env=environment | variables, capture_output=True, text=True)

    short, long = run(), run(HOLDFAST_LONG="1")
    assert (short.returncode, long.returncode) == (0, 1), short.stdout + long.stdout
    assert "1 passed, 1 skipped, 1 deselected" in short.stdout
    assert re.findall(r"^unexpected skip .*::(\w+)", long.stdout, re.MULTILINE) == ["test_unexpected"]
