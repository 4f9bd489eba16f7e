"""Trackers, the comparison of code and the other API's options neither end a job, misreport it nor weaken it."""

import subprocess
import sys
from dataclasses import replace
from types import ModuleType, SimpleNamespace
from unittest import mock

import pytest

from holdfast.proto.rank_options import RankOptions
from holdfast.runtime.base.rank.api_options import ignored_options
from holdfast.runtime.base.rank.session import identity_from_environment
from holdfast.runtime.base.repeat import code, launch
from holdfast.runtime.base.repeat.choices import Choices
from holdfast.runtime.heuristics.trackers.runs import Trackers


def test_a_deleted_wandb_run_is_replaced_and_an_interrupted_one_is_no_success(monkeypatch, capsys):
    run = SimpleNamespace(id="new", name="second", disabled=False, finish=mock.Mock())
    init = mock.Mock(side_effect=[RuntimeError("it was deleted"), run])
    wandb = ModuleType("wandb")
    vars(wandb).update(init=init, run=run)
    monkeypatch.setitem(sys.modules, "wandb", wandb)
    monkeypatch.setattr(launch, "_process", launch._Process(id="launch"))
    monkeypatch.setattr(launch.Run, "inherited", lambda self: {"id": "old", "name": "first"})
    trackers = Trackers(Choices({}), None, waits=False)
    trackers.hooks()["wandb"](wandb)
    assert wandb.init(project="p") is run
    init.assert_called_with(project="p")
    assert "cannot continue wandb's run old" in capsys.readouterr().err
    assert list(launch.LaunchRecord.of(launch.origin()).runs.values()) == [{"id": "new", "name": "second"}]
    trackers.flush()
    run.finish.assert_called_once_with(exit_code=1)


WATCHED_IMPORT = """
import sys
from holdfast.runtime.base.repeat import code
code.watch_imports()
before = set(sys.modules)
import colorsys
print(*set(sys.modules) - before)
"""


def test_watching_an_import_imports_nothing_else():
    """On Python 3.14, sysconfig fails if it is called again while it imports its data."""
    assert subprocess.check_output([sys.executable, "-c", WATCHED_IMPORT], text=True, timeout=60) == "colorsys\n"


def test_only_the_projects_sources_are_compared(monkeypatch):
    sources = {"model.py", "kv_cache/paged.py", "../shared/loss.py"}
    built = {"ops.so", "../.triton/a/utils.py", "../hub/models--a--b/ops.py", "unsloth_compiled_cache/sft.py"}
    monkeypatch.setattr(code, "_script", lambda: "/home/.hidden/project/train.py")
    for number, name in enumerate(sources | built):
        module = ModuleType(f"compared{number}")
        module.__file__ = code.path_of(name)
        monkeypatch.setitem(sys.modules, module.__name__, module)
    assert code.files().keys() & (sources | built) == sources


@pytest.mark.parametrize(
    "asked", [RankOptions(recovery="neighbours", snapshots=False), RankOptions(recovery="stale", snapshot_every=50)]
)
def test_an_inexact_mode_takes_no_snapshot_from_a_protected_script(monkeypatch, asked):
    options = replace(asked, warm_standbys=True)
    for name, value in options.environment().items():
        monkeypatch.setenv(name, value)
    script = identity_from_environment(own_loop=True)
    assert (script.recovery, script.snapshots, script.snapshot_every) == ("exact", True, 0)
    assert ignored_options(script, options).startswith("ignoring --recovery, ") == (asked.recovery == "stale")
    assert ignored_options(script, RankOptions()) == ""
    trainer = identity_from_environment()
    assert (trainer.recovery, trainer.snapshots, trainer.snapshot_every) == (
        asked.recovery,
        asked.snapshots,
        asked.snapshot_every,
    )
    assert ignored_options(trainer, options).startswith("ignoring --warm-standbys, ")
