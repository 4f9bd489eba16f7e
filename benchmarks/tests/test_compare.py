"""What `holdfast bench compare` makes of its figures, and of a peer that cannot be run. Nothing is measured here."""

from __future__ import annotations

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

from holdfast.benchmarks import compare  # noqa: E402
from holdfast.benchmarks.harness.report import between_markers  # noqa: E402


def test_sides_take_turns_and_one_that_fails_has_its_reason_in_the_table() -> None:
    times = iter([1.0, 10.0, 3.0, 30.0])

    def works(*given: object) -> dict[str, float]:
        return {"recovery_s": next(times)}

    def fails(*given: object) -> dict[str, float]:
        raise RuntimeError("no wheel")

    found = compare.in_turns({compare.OURS: works, "broken": fails, "peer": works}, "tiny", 2)
    assert compare.rows({"title": found}) == [
        ["title", "broken", "not run: no wheel", "2.00 (1.00-3.00)", ""],
        ["", "peer", "20.00 (10.00-30.00)", "2.00 (1.00-3.00)", "10"],
    ]


def test_only_what_is_between_the_markers_of_the_readme_is_rewritten() -> None:
    readme = (ROOT / "README.md").read_text()
    begin, end = "<!-- bench compare -->", "<!-- /bench compare -->"
    before, after = readme.partition(begin)[0], readme.partition(end)[2]
    twice = between_markers(between_markers(readme, compare.MARKER, "old"), compare.MARKER, "new")
    assert twice == f"{before}{begin}\nnew\n{end}{after}"
