"""The result files and Markdown tables of benchmarks."""

import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from holdfast.benchmarks.testing.report import BenchmarkReport, lines


@pytest.fixture(autouse=True)
def started_as_a_module(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.modules["__main__"], "__spec__", SimpleNamespace(name="group.name.__main__"), raising=False)


def test_a_table_names_the_command_and_no_output_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "table.md"
    monkeypatch.setattr(sys, "argv", ["/somewhere/x.py", "--rounds", "2", "--markdown", str(path), f"--out={path}"])
    report = BenchmarkReport("A claim", page=path)
    report.line({"ratio": 0.5})
    report.table(["ratio"], [[0.5]], "A note.")
    report.close()
    text = path.read_text()
    assert text.startswith("## A claim\n\n`python -m group.name --rounds 2`\n\n")
    assert "| ratio |\n| --- |\n| 0.5 |\n\nA note.\n\n```json\n" in text
    assert str(tmp_path) not in text
    assert capsys.readouterr().out == '{"ratio": 0.5}\n'


def test_a_run_replaces_only_the_earlier_run_of_the_same_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "new" / "name.jsonl"
    for number, option in enumerate(["--small", "--large", "--small"]):
        monkeypatch.setattr(sys, "argv", ["x.py", option, "--results", str(path)])
        report = BenchmarkReport("A claim", results=path)
        report.line({"number": number})
        report.close()
    large, first, small, second = lines(path)
    assert (large["run"]["command"], first) == ("python -m group.name --large", {"number": 1})
    assert (small["run"]["command"], second) == ("python -m group.name --small", {"number": 2})
    assert {"date", "commit", "hardware"} <= small["run"].keys()
