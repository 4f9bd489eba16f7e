"""`holdfast bench` finds every benchmark and campaign."""

import importlib
import os
import pkgutil
import runpy
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from holdfast.benchmarks import published
from holdfast.benchmarks.__main__ import main as run_row
from holdfast.benchmarks.gpu import command as gpu
from holdfast.benchmarks.harness.launch import script_path
from holdfast.launcher.cli import bench
from holdfast.proto.errors import ConfigError


@pytest.mark.parametrize("name", bench.ROWS)
def test_every_row_imports_and_has_help(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match=r"^0$"):
        run_row(name, "--help")
    module = importlib.import_module(f"holdfast.benchmarks.{bench.ROWS[name].target.partition(':')[0]}")
    assert module.__doc__.splitlines()[0] in capsys.readouterr().out


def test_python_runs_a_row_by_its_module(monkeypatch: pytest.MonkeyPatch) -> None:
    modules = {name: row.target.removesuffix(":main") for name, row in bench.ROWS.items() if ":main" in row.target}
    del modules["gpu"]  # It runs in the same process.
    monkeypatch.delenv("RANK", raising=False)
    monkeypatch.setattr(sys, "argv", ["module", "--rounds", "5"])
    monkeypatch.setattr(os, "execv", lambda _, words: sys.exit(" ".join(words)))
    for name, module in modules.items():
        with pytest.raises(SystemExit, match=f"-m holdfast.benchmarks {name} --rounds 5$"):
            runpy.run_path(script_path(f"benchmarks.{module}"), run_name="__main__")


def test_the_help_lists_the_command_of_every_row(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match=r"^0$"):
        bench.main(["--help"])
    _, *listed = capsys.readouterr().out.partition("their rows:\n")[2].partition("\n\n")[0].splitlines()
    commands = [line.strip().partition("  ")[0].split() for line in listed]
    assert [bench.resolved(name, options) for name, *options in commands] == [[row] for row in bench.ROWS]


def test_a_row_runs_only_under_the_name_of_its_benchmark() -> None:
    assert bench.resolved("elastic", ["stages", "-x"]) == ["stages", "-x"]
    with pytest.raises(ConfigError, match="no row"):
        bench.resolved("lost_time", ["stages"])
    with pytest.raises(ConfigError, match="invalid choice"):
        bench.main(["stages"])


def test_a_missing_package_is_named_in_one_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(sys.modules, "transformers", None)
    with pytest.raises(SystemExit, match=r"^2$"):
        run_row("job")
    (line,) = capsys.readouterr().err.splitlines()
    assert line.endswith("pip install transformers")


def test_every_command_of_the_performance_page_is_valid() -> None:
    commands = published.commands(Path(__file__).resolve().parents[2])
    assert {"job", "step_cost"} <= set(commands.values())
    for command, name in commands.items():
        benchmark, *words = published.arguments_of(command, name)
        row = pkgutil.resolve_name(f"holdfast.benchmarks.{bench.ROWS[name].target}")
        arguments = row.parser().parse_args(bench.resolved(benchmark, words)[1:])
        assert arguments.results or arguments.publish


def test_only_changes_to_the_source_make_a_checkout_unfit_for_publishing(tmp_path: Path) -> None:
    files = [tmp_path / "benchmarks/results/one.jsonl", tmp_path / "benchmarks/one.py"]
    files[0].parent.mkdir(parents=True)
    for file in files:
        file.touch()
    for words in ("init", "add .", "-c user.name=a -c user.email=a@example.com commit -m a"):
        subprocess.run(["git", *words.split()], cwd=tmp_path, check=True, capture_output=True)
    files[0].write_text("new")
    assert not published.commit_of(tmp_path).endswith("-dirty")
    files[1].write_text("new")
    assert published.commit_of(tmp_path).endswith("-dirty")


def test_the_gpu_benchmark_passes_without_a_gpu(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    assert gpu.main() == 0
    assert capsys.readouterr().out == "no GPU here that torch can use: nothing was run\n"
