"""Reads the fault tables in tests/faults.md."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
HEADER = ["fault", "detected by", "within", "response", "`Trainer`", "`protect()`"]
TEST = r"`((?:[\w/]+/)?test_\w+\.py)::(test_\w+)`"


def path_of(file: str) -> Path:
    return Path("tests", "" if "/" in file else "multiprocess", file)


def rows() -> list[list[str]]:
    section = (ROOT / "tests/faults.md").read_text().split("\n## ")[1]
    lines = [line[2:-2].split(" | ") for line in section.splitlines() if line.startswith("| ")]
    assert lines[0] == HEADER
    found = [cells for cells in lines if cells != HEADER]
    assert len(found) > 50
    return found


def named_tests() -> set[str]:
    """The ids of the test functions, without parameters."""
    return {f"{path_of(file)}::{name}" for row in rows() for file, name in re.findall(TEST, " ".join(row))}
