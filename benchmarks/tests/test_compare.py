"""The tables of `holdfast bench compare`, including baselines that cannot run. Nothing is measured here."""

import re
from pathlib import Path

import pytest

from holdfast.benchmarks import compare
from holdfast.benchmarks.harness.publish import PAGE
from holdfast.benchmarks.testing.report import spread

ROOT = Path(__file__).resolve().parents[2]


def test_sides_take_turns_and_one_that_fails_has_its_reason_in_the_table() -> None:
    times = iter([1.0, 10.0, 30.0, 3.0])

    def works(*given: object) -> list[dict[str, float]]:
        return [{"recovery_s": next(times), "step_s": 1.0}]

    def fails(*given: object) -> list[dict[str, float]]:
        raise RuntimeError("no wheel")

    found = compare.in_turns({compare.OURS: works, "broken": fails, "peer": works}, 2)
    assert compare.rows({"title": found}) == [
        ["title", "broken", "not run: no wheel", "2.00 (1.00-3.00)", ""],
        ["", "peer", "20.00 (10.00-30.00)", "2.00 (1.00-3.00)", "10"],
    ]


def test_publishing_rewrites_only_the_marked_tables_of_the_results_page(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    original, page = (ROOT / PAGE).read_text(), tmp_path / PAGE
    page.parent.mkdir(parents=True)
    page.write_text(original)
    sides = {compare.OURS: spread([1.0]), "new baseline": spread([2.0])}
    compare.update_tables(tmp_path, {compare.title_of(name): sides for name in compare.CONTESTS})
    assert capsys.readouterr().err == ""
    assert page.read_text().count("| new baseline |") == len(compare.CONTESTS)
    tables = re.compile(r"<!-- (bench compare \w+) -->.*?<!-- /\1 -->", re.DOTALL)
    assert tables.sub("", page.read_text()) == tables.sub("", original)
