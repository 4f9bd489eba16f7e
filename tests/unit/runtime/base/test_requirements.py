"""When a rank searches a library for the private names that it needs."""

import runpy
from types import SimpleNamespace

import pytest

from holdfast.launcher.cli import run
from holdfast.proto.errors import ConfigError
from holdfast.runtime.base.compat.library import Library, Use
from holdfast.runtime.base.requirements import require
from holdfast.runtime.heuristics.trackers.runs import _resume_wandb
from holdfast.runtime.protect.frameworks.transformers.trl_metrics import unlogged_sums

USES = (Use(("feature",), "pytest", "_absent"),)


def test_a_replacement_repeats_the_search_only_for_an_untested_version(monkeypatch):
    tested = Library("pytest", "1.0", "99.0", USES)
    with pytest.raises(ConfigError, match="_absent"):
        require(tested, "feature")
    monkeypatch.setenv("HOLDFAST_INCARNATION", "1")
    require(tested, "feature")
    with pytest.raises(ConfigError, match="_absent"):
        require(Library("pytest", "1.0", "2.0", USES), "feature")


@pytest.mark.parametrize(
    ("installed", "is_complete"),
    [
        ("2.10.0a0+b558c98.nv25.11", False),
        ("2.10.0.dev20251001", False),
        ("2.10.0+a1", True),
        ("2.10.1rc1", True),
        ("2.10.0+", True),
        ("2.10.0 (vendor)", True),
    ],
)
def test_a_prerelease_may_lack_only_the_changes_of_its_own_release(installed, is_complete, monkeypatch):
    monkeypatch.setattr(pytest, "__version__", installed)
    uses = (Use(("changed",), "pytest", "_new>=2.10 _old<2.10"), Use(("earlier",), "pytest", "_absent>=2.9"))
    library = Library("pytest", "2.9", "2.16", uses)
    assert library.at_least("2.10") == bool(library.missing("changed")) == is_complete
    assert library.at_least("2.9")
    assert "_absent" in library.missing("earlier")


def test_a_python_without_a_private_name_is_refused(monkeypatch, capfd):
    monkeypatch.delattr(runpy, "_run_module_as_main")
    assert run.main([__file__]) == 2
    assert "needs runpy._run_module_as_main, which Python" in capfd.readouterr().err


def test_a_name_that_only_logging_needs_gives_a_warning(capsys):
    assert unlogged_sums(type("OtherTrainer", (), {"__module__": "trl.trainer"})()) == {}
    assert "OtherTrainer lacks the _metrics" in capsys.readouterr().err
    _resume_wandb(lambda **_: SimpleNamespace(config={}))
    assert "lacks Config._sanitize" in capsys.readouterr().err
