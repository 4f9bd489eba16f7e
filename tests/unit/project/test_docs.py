"""The reference pages match the source, and the files that the documentation names exist.

`make docs` also checks the navigation.
"""

import re
import runpy
from collections.abc import Iterator
from pathlib import Path

import pytest

from programs import table

ROOT = Path(__file__).resolve().parents[3]
PACKAGES = ("runtime", "launcher", "ckpt", "proto")
PAGES = [
    *("README.md", "CONTRIBUTING.md", "CHANGELOG.md", "SECURITY.md"),
    *("benchmarks/README.md", "benchmarks/results/README.md", "tests/faults.md"),
    *sorted(str(page.relative_to(ROOT)) for page in ROOT.glob("docs/**/*.md")),
]
MANUAL_WORDS = 31_000
GENERATED = ["docs/reference/api.md", "docs/reference/cli.md"]
FOLDERS = "|".join([*PACKAGES, "benchmarks", "docs", "examples", "tests", r"\.ci"])
CODE_BLOCK = re.compile(r"^ *```.*?^ *```", re.MULTILINE | re.DOTALL)
EVENT_KIND = re.compile(r'(?:"event": |\(_event\()"(\w+)"|\bevent(?:\["event"\])? = "(\w+)" if .* else "(\w+)"')


def sources() -> Iterator[str]:
    for package in PACKAGES:
        for path in (ROOT / package).rglob("*"):
            if path.suffix in (".py", ".c"):
                yield path.read_text()


def prose(page: str) -> str:
    """The text of a page without its code blocks."""
    return CODE_BLOCK.sub("", (ROOT / page).read_text())


def test_every_environment_variable_is_documented():
    used = {name for text in sources() for name in re.findall(r"\bHOLDFAST_[A-Z_]+", text)}
    internal = prose("CONTRIBUTING.md").partition("\n### Internal variables\n")[2].partition("\n#")[0]
    documented = set(re.findall(r"`(HOLDFAST_\w+)`", prose("docs/reference/environment.md") + internal))
    assert "HOLDFAST_TOKEN" in used
    assert used - documented == set()


def test_the_table_of_programs_shows_the_recorded_results():
    assert table.TABLE.findall(table.PAGE.read_text()) == [table.render(table.recorded())]


def test_the_documented_event_kinds_are_those_in_the_source():
    written = {kind for text in sources() for kinds in EVENT_KIND.findall(text) for kind in kinds if kind}
    tables = re.findall(r"^\| event \|.*\n(?:\|.*\n)+", prose("docs/reference/events.md"), re.MULTILINE)
    assert "recovery" in written
    assert set(re.findall(r"^\| `(\w+)`", "".join(tables), re.MULTILINE)) == written


def resolves(link: str, page: Path) -> bool:
    """Whether a link from this page leads to a file, and to a heading if it names one."""
    path, _, anchor = link.partition("#")
    target = page.parent / path if path else page
    if not anchor or not target.is_file():
        return target.exists()
    headings = re.findall(r"^#+ (.+)", CODE_BLOCK.sub("", target.read_text()), re.MULTILINE)
    return anchor in {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES)
def test_relative_links_lead_to_existing_files_and_headings(page):
    text = re.sub(r"`[^`]*`", "", prose(page))
    links = re.findall(r"\]\((?!\w+:)([^)\s]+)", text)
    assert [link for link in links if not resolves(link, ROOT / page)] == []


@pytest.mark.parametrize("page", PAGES)
def test_repository_paths_in_backticks_exist(page):
    paths = re.findall(rf"`((?:{FOLDERS})/[\w./*-]*)(?:`|::| )", prose(page))
    assert [path for path in paths if not any(ROOT.glob(path))] == []


def test_the_quoted_figures_are_the_recorded_ones():
    def figures(text: str) -> set[str]:
        return set(re.findall(r"\d+\.\d+", text))

    performance = prose("docs/performance.md")
    headline = prose("README.md").partition("\n## Results\n")[2].partition("\n## ")[0]
    assert headline
    assert figures(headline) - figures(performance) == set()
    records = {"compare": "README.md", "lost_time job": "job.jsonl"}
    for command, name in records.items():
        quoted = re.findall(rf"^\|[^|]*\|(.*)\| `(?:{command})", performance, re.MULTILINE)
        lines = (ROOT / "benchmarks/results" / name).read_text().splitlines()
        recorded = " ".join(line.partition('"raw"')[0] for line in lines)
        assert quoted
        assert figures("".join(quoted)) - figures(recorded) == set()


def test_the_pages_and_headings_that_the_source_names_exist():
    links = {link for text in sources() for link in re.findall(r"\bdocs/[\w/-]+\.md(?:#[\w-]+)?", text)}
    assert any("#" in link for link in links)
    assert [link for link in links if not resolves(link, ROOT / "README.md")] == []


def test_the_manual_stays_short():
    pages = [page for page in PAGES if re.match(r"README|docs/(?!adr/)", page) and page not in GENERATED]
    assert sum(len((ROOT / page).read_text().split()) for page in pages) <= MANUAL_WORDS


@pytest.mark.parametrize("page", GENERATED)
def test_the_generated_references_are_current(page):
    def words(text: str) -> list[set[str]]:
        # Python's releases wrap help differently, and some repeat an option's argument after each alias.
        return [set(re.findall(r"\w+", section)) for section in text.split("\n##")]

    committed = (ROOT / page).read_text()
    generated = runpy.run_path(str(ROOT / "docs/generate.py"))["filled"](committed)
    assert words(committed) == words(generated), "run `python docs/generate.py`"
