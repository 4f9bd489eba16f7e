"""Every row of the fault table in docs/design/fault-model.md names a test file that exists."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]


def test_every_fault_has_a_test():
    table = (ROOT / "docs/design/fault-model.md").read_text().partition("\n## ")[0]
    rows = [line.split(" | ") for line in table.splitlines() if line.startswith("| ")][1:]
    assert len(rows) > 50
    for fault, *_, named in rows:
        tests = re.findall(r"`(?:([\w/]+)/)?(test_\w+\.py)`", named)
        assert tests or named == "same |", f"no test: {fault}"
        for folder, name in tests:
            assert (ROOT / "tests" / (folder or "multiprocess") / name).is_file(), f"no {name}: {fault}"
