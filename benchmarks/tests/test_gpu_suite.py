"""The runner of the GPU tests, on a checkout whose tests need no GPU."""

import time
from types import SimpleNamespace

import psutil

from holdfast.benchmarks.gpu import suite

TESTS = """
import os, subprocess, time, pytest
from pathlib import Path

@pytest.fixture
def bad_end():
    yield
    raise OSError("in the teardown")

def test_passes(): pass
def test_fails(): raise ValueError("." * 5000 + "the end")
def test_skips(): pytest.skip("no reason")
def test_ends_badly(bad_end): pass
def test_hangs():
    subprocess.run("sleep 600 & echo $! > partial; mv partial orphan", shell=True, start_new_session=True)
    time.sleep(600)
def test_waits(): pass
def test_deselected(): pass
"""
DEADLINE_S = 300.0


def test_each_test_is_recorded_as_it_ends_and_the_deadline_ends_all_processes(tmp_path, monkeypatch):
    folder = tmp_path / "tests" / "gpu"
    folder.mkdir(parents=True)
    (folder / "test_some.py").write_text(TESTS)
    (folder / "test_broken.py").write_text("import missing_module")
    orphan = tmp_path / "orphan"
    found = {}
    clock = SimpleNamespace(monotonic=time.monotonic, sleep=time.sleep)
    monkeypatch.setattr(suite, "time", clock)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "xdist.plugin")

    def record(result):
        """The deadline passes once the next test hangs."""
        found[result["test"].rpartition("/")[2].rpartition("::")[2]] = result
        if result["test"].endswith("test_ends_badly"):
            until = time.monotonic() + DEADLINE_S
            while not orphan.exists() and time.monotonic() < until:
                time.sleep(0.01)
            clock.monotonic = lambda: time.monotonic() + DEADLINE_S

    suite.run_tests(tmp_path, selection="not deselected", deadline_s=DEADLINE_S, record=record, workers=1)
    assert {name: result["outcome"] for name, result in found.items()} == {
        "test_broken.py": "failed",
        "test_passes": "passed",
        "test_fails": "failed",
        "test_skips": "skipped",
        "test_ends_badly": "failed",
        "test_hangs": "unfinished",
        "test_waits": "unfinished",
    }
    assert "missing_module" in found["test_broken.py"]["text"]
    assert (len(found["test_fails"]["text"]), "the end" in found["test_fails"]["text"]) == (3000, True)
    assert found["test_skips"]["text"] == "no reason"
    running = [process.pid for process in psutil.process_iter(["status"]) if process.info["status"] != "zombie"]
    assert int(orphan.read_text()) not in running


def test_a_run_that_pytest_refuses_has_failed(tmp_path):
    (tmp_path / "conftest.py").write_text("import missing_module")
    found = []
    suite.run_tests(tmp_path, selection="", deadline_s=DEADLINE_S, record=found.append, workers=1)
    assert [(result["test"], result["outcome"]) for result in found] == [("tests/gpu", "failed")]
    assert "missing_module" in found[0]["text"]
