"""`holdfast bench` finds every benchmark and campaign."""

from __future__ import annotations

import importlib
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from holdfast.benchmarks import gpu, published
from holdfast.launcher.cli import bench


@pytest.mark.parametrize("name", bench.BENCHMARKS | bench.CAMPAIGNS)
def test_every_benchmark_imports_and_has_help(
    name: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    module = importlib.import_module(f"holdfast.benchmarks.{(bench.BENCHMARKS | bench.CAMPAIGNS)[name][0]}")
    if hasattr(module, "__path__"):
        module = importlib.import_module(f"{module.__name__}.__main__")
    monkeypatch.setattr(sys, "argv", [name, "--help"])
    with pytest.raises(SystemExit, match=r"^0$"):
        module.main(["--help"]) if module is gpu else module.main()
    assert module.__doc__.splitlines()[0] in capsys.readouterr().out


def test_the_name_of_a_removed_benchmark_runs_its_neighbour_and_keeps_the_result_file() -> None:
    found = bench.resolved("replicas", ["--ranks", "2", "4", "--results", "out.jsonl"])
    assert found == ["real_size", "--only", "replicas_2", "--results=out.jsonl"]
    assert {name for name, *_ in bench.ALIASES.values()} <= bench.BENCHMARKS.keys()


@pytest.mark.parametrize("name", ["checkpoint.compression", "throughput.real_size"])
def test_a_missing_package_is_named_in_one_line(
    name: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    module = importlib.import_module(f"holdfast.benchmarks.{name}")
    monkeypatch.setitem(sys.modules, "transformers", None)
    monkeypatch.setattr(sys, "argv", [name])
    with pytest.raises(SystemExit, match=r"^2$"):
        module.main()
    (line,) = capsys.readouterr().err.splitlines()
    assert line.endswith("pip install transformers")


def test_bench_all_runs_the_commands_of_the_performance_page() -> None:
    root = Path(__file__).resolve().parents[2]
    cells = re.findall(r"\| `([^`|]+)` \|$", (root / "docs/performance.md").read_text(), re.MULTILINE)
    on_page = {cell for cell in cells if cell.split()[0] in bench.BENCHMARKS}
    recorded = {one for one in published.COMMANDS if (root / f"benchmarks/results/{one.split()[0]}.jsonl").exists()}
    assert recorded <= on_page <= set(published.COMMANDS)


def test_only_changes_to_the_source_make_a_checkout_unfit_for_publishing(tmp_path: Path) -> None:
    files = [tmp_path / "benchmarks/results/one.jsonl", tmp_path / "benchmarks/one.py"]
    files[0].parent.mkdir(parents=True)
    for file in files:
        file.touch()
    for words in ("init", "add .", "-c user.name=a -c user.email=a@example.com commit -m a"):
        subprocess.run(["git", *words.split()], cwd=tmp_path, check=True, capture_output=True)
    files[0].write_text("new")
    assert published.clean_commit(tmp_path)
    files[1].write_text("new")
    assert published.clean_commit(tmp_path) is None


def test_the_gpu_benchmark_passes_without_a_gpu(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: False)
    assert gpu.main() == 0
    assert capsys.readouterr().out == "no GPU here that torch can use: nothing was run\n"
