"""The workflow runs what .ci/run does, an unexpected skip fails a run, and long tests run only on request."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from support import budget, fault_table

ROOT = Path(__file__).parents[3]
TESTS = """
import pytest

def test_short(): pass

def test_expected(): pytest.skip("needs a GPU")

@pytest.mark.long
def test_unexpected(): pytest.skip("ip not found")
"""
LEAKING = """
import os, pytest

@pytest.fixture(scope="module")
def shared(): os.environ["LEAKED_BY_FILE"] = "1"

def test_leaks(shared): os.environ["LEAKED_BY_TEST"] = "1"

def test_next(): assert [name for name in os.environ if name.startswith("LEAKED")] == ["LEAKED_BY_FILE"]
"""
LATER = """
import os
from support.scenarios import Record, Scenarios

def test_next_file(): assert not [name for name in os.environ if name.startswith("LEAKED")]

def test_fault(pytestconfig):
    Scenarios(pytestconfig, {"ddp": {"kill": None}}, lambda _, faults: Record(None, faults))("ddp", "kill")
"""


def run_pytest(root: Path, files: dict[str, str], *options: str, **variables: str) -> subprocess.CompletedProcess[str]:
    (folder := root / "tests").mkdir(exist_ok=True)
    shutil.copy(ROOT / "tests/conftest.py", folder)
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    (root / "pytest.ini").write_text("[pytest]\nmarkers = long\n  job\n  smoke\n")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("HOLDFAST", "PYTEST"))}
    variables |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(ROOT / "tests")}
    command = [sys.executable, "-m", "pytest", "-q", *options]
    return subprocess.run(command, cwd=root, env=environment | variables, capture_output=True, text=True)


def test_variables_reach_no_later_test_or_file_and_a_misspelt_fault_is_an_error(tmp_path: Path) -> None:
    ended = run_pytest(tmp_path, {"test_a.py": LEAKING, "test_b.py": LATER}, "--fault", "kil")
    assert (ended.returncode, "3 passed" in ended.stdout, "failed" in ended.stdout) == (4, True, False), ended.stdout
    assert "--fault kil: the faults of this table are kill" in ended.stdout


def test_only_a_file_that_passes_in_full_gets_its_cost_recorded(tmp_path: Path) -> None:
    first = "import pytest\ndef test_first(): pass\n"
    partial = {
        "test_deselected.py": first + "def test_omitted(): pass",
        "test_failing.py": first + "def test_fails(): assert False",
        "test_skipping.py": first + "def test_skips(): pytest.skip('ip not found')",
        "test_named.py": first + "def test_second(): pass",
    }
    complete = {"test_complete.py": TESTS, "test_long.py": first + "pytestmark = pytest.mark.long"}
    table = "".join(f"777 tests/{name}\n" for name in (*partial, "test_complete.py", "test_deleted.py"))
    (tmp_path / "noxfile.py").write_text("CI_TESTS = ['tests']")
    paths = [f"tests/{name}".replace("named.py", "named.py::test_first") for name in partial | complete]
    options = ("-p", "xdist", "-n", "1", "--record-costs", "-k", "not omitted")
    ended = run_pytest(tmp_path, partial | complete | {"costs.txt": table}, *options, *paths)
    is_updated = {Path(name).name: cost != 777 for name, cost in budget.recorded(tmp_path).items()}
    assert is_updated == {name: name in complete for name in partial | complete}, ended.stdout + ended.stderr


def test_a_quick_run_has_the_main_tests_the_fault_table_compatibility_and_the_changed_files(tmp_path: Path) -> None:
    path, fault = min(test for test in fault_table.named_tests() if "/multiprocess/" in test).split("::")
    files = {
        path.removeprefix("tests/"): f"def {fault}(): pass\ndef test_other_job(): pass",
        "multiprocess/test_smoke.py": "import pytest\n@pytest.mark.smoke\ndef test_smoke(): pass",
        "multiprocess/test_changed.py": "def test_changed(): pass",
        "compatibility/test_old.py": "import pytest\n@pytest.mark.job\ndef test_old(): pass",
        "unit/test_unit.py": "def test_unit(): pass",
        "unit/project/test_rule.py": "def test_rule(): pass",
    }
    ended = run_pytest(tmp_path, files, "--collect-only", "--quick=tests/multiprocess/test_changed.py")
    assert set(re.findall(r"::(\w+)", ended.stdout)) == {fault, "test_smoke", "test_changed", "test_old", "test_unit"}


def test_the_workflow_has_the_parts_of_the_script() -> None:
    (script,) = re.findall(r"^all_parts=\((.+)\)$", (ROOT / ".ci/run").read_text(), re.MULTILINE)
    (matrix,) = re.findall(r"^ +part: \[(.+)\]$", (ROOT / ".github/workflows/ci.yml").read_text(), re.MULTILINE)
    assert matrix.split(", ") == script.split()


def test_only_an_unexpected_skip_fails_a_strict_run_and_long_tests_need_the_variable(tmp_path: Path) -> None:
    short = run_pytest(tmp_path, {"test_some.py": TESTS}, "--strict-skips")
    long = run_pytest(tmp_path, {}, "--strict-skips", HOLDFAST_LONG="1")
    assert (short.returncode, long.returncode) == (0, 1), short.stdout + long.stdout
    assert "1 passed, 1 skipped, 1 deselected" in short.stdout
    assert re.findall(r"^unexpected skip .*::(\w+)", long.stdout, re.MULTILINE) == ["test_unexpected"]
