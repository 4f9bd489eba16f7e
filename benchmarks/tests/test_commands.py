"""`holdfast bench` finds every benchmark and campaign."""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

import pytest
import torch

from holdfast.benchmarks import gpu
from holdfast.launcher.cli import bench
from holdfast.proto.errors import ConfigError


@pytest.mark.parametrize("name", bench.BENCHMARKS)
def test_every_benchmark_imports_and_has_help(
    name: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    module = importlib.import_module(f"holdfast.benchmarks.{bench.BENCHMARKS[name][0]}")
    if hasattr(module, "__path__"):
        module = importlib.import_module(f"{module.__name__}.__main__")
    monkeypatch.setattr(sys, "argv", [name, "--help"])
    with pytest.raises(SystemExit, match=r"^0$"):
        module.main(["--help"]) if module is gpu else module.main()
    assert module.__doc__.splitlines()[0] in capsys.readouterr().out


@pytest.mark.parametrize("name", bench.CAMPAIGNS)
def test_a_campaign_is_found_in_a_checkout_and_refused_elsewhere(name: str, tmp_path: Path) -> None:
    here = Path(__file__).resolve().parent
    assert bench.find_tests(name, here) == here.parents[1] / "tests"
    with pytest.raises(ConfigError, match="run this in a Holdfast checkout"):
        bench.find_tests(name, tmp_path)


def test_the_gpu_benchmark_passes_without_a_gpu(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: False)
    assert gpu.main() == 0
    assert capsys.readouterr().out == "no GPU here that torch can use: nothing was run\n"
