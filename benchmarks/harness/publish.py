"""Table cells and destinations for the benchmarks that refresh their tables in benchmarks/results/README.md."""

import sys
from pathlib import Path
from typing import Any

from holdfast.benchmarks.testing.report import find_checkout, lines

PAGE = "benchmarks/results/README.md"


def seconds(values: dict[str, float]) -> str:
    """Format a result of `spread` as a table cell with two decimals."""
    return f"{values['median']:.2f}" + f" ({values['min']:.2f}-{values['max']:.2f})" * (values["min"] < values["max"])


def reason(error: BaseException) -> str:
    """Print an error in full, and return its last line as a table cell."""
    print(error, file=sys.stderr)
    return "not run: " + str(error).strip().rpartition("\n")[2].replace("|", "/")[:120]


def destination(name: str, *, publish: bool) -> tuple[Path, Path | None]:
    """Return a benchmark's result file, and the checkout whose documentation it should update.

    Results are published only inside a checkout. Otherwise they go to holdfast-runs/, and the checkout is None.
    """
    checkout = find_checkout(Path.cwd()) if publish else None
    folder = checkout / "benchmarks" / "results" if checkout else Path("holdfast-runs")
    return folder / f"{name}.jsonl", checkout


def newest(path: Path, key: str = "contest") -> dict[str, dict[str, Any]]:
    """Return the last line of a result file for each value of `key`."""
    return {line[key]: line for line in lines(path) if key in line}


def between_markers(text: str, marker: str, content: str) -> str:
    """Replace the text between <!-- marker --> and <!-- /marker -->. Raises ValueError if either is missing."""
    begin, end = f"<!-- {marker} -->", f"<!-- /{marker} -->"
    return f"{text[: text.index(begin)]}{begin}\n{content}\n{text[text.index(end) :]}"


def update_page(checkout: Path, marker: str, content: str) -> None:
    """Replace one table of the results page."""
    page = checkout / PAGE
    try:
        page.write_text(between_markers(page.read_text(), marker, f"\n{content}\n"))
    except ValueError:
        print(f"{PAGE} was not updated: it lacks <!-- {marker} --> or <!-- /{marker} -->", file=sys.stderr)
