"""Cheap checks that keep tests/planted.py working, because it runs rarely."""

import sys
from importlib.machinery import PathFinder
from pathlib import Path

from planted import BUGS, ROOT, bugs, copied


def exists(test: str) -> bool:
    """Whether `file` or `file::function`, relative to tests/, exists."""
    file, _, function = test.partition("::")
    path = ROOT / "tests" / file
    return path.is_file() and (not function or f"\ndef {function}(" in path.read_text(encoding="utf-8"))


def test_every_entry_of_the_table_is_parsed() -> None:
    assert 3 * len(bugs()) == len(BUGS.strip().splitlines())


def test_the_text_that_each_bug_replaces_occurs_exactly_once() -> None:
    assert [bug.name for bug in bugs() if (ROOT / bug.file).read_text(encoding="utf-8").count(bug.right) != 1] == []


def test_every_listed_test_exists() -> None:
    assert not exists("unit/project/test_missing.py")
    assert not exists("unit/project/test_planted.py::test_every")
    assert [test for bug in bugs() for test in bug.tests if not exists(test)] == []


def test_the_copy_is_imported_instead_of_the_installed_package(tmp_path: Path) -> None:
    found = PathFinder.find_spec("holdfast", [str(copied(ROOT, tmp_path)), *sys.path])
    assert Path(found.origin).is_relative_to(tmp_path)
