"""tests/planted.py runs rarely: what would make it blind is found here."""

from __future__ import annotations

import sys
from importlib.machinery import PathFinder
from pathlib import Path

from planted import ROOT, bugs, copied


def test_every_line_to_be_broken_is_there_once() -> None:
    assert [bug.name for bug in bugs() if (ROOT / bug.file).read_text(encoding="utf-8").count(bug.right) != 1] == []


def test_the_copy_is_imported_and_not_what_is_installed(tmp_path: Path) -> None:
    found = PathFinder.find_spec("holdfast", [str(copied(ROOT, tmp_path)), *sys.path])
    assert Path(found.origin).is_relative_to(tmp_path)
