"""`holdfast run --protect`, and scripts that train more than once."""

import importlib.util
import os
import shutil
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from holdfast.runtime.base.compat.import_hooks import after_import

from support import stacks
from support.stacks import LIGHTNING, TRANSFORMERS, Stack, kills

OWN_LOOPS = Stack("", "", "own_loops.py", ())


def stack_of(script: str, modules: tuple[str, ...], *arguments: str) -> Stack:
    if importlib.util.find_spec(package := modules[0].partition(".")[0]) is None:
        pytest.skip(f"{package} is not installed: make test-interop")
    return Stack("", "", script, modules, arguments=arguments)


def test_a_hook_runs_after_its_module_and_imports_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "hooked_late.py").write_text("value = 1")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    seen: list[object] = []
    after_import({"os": seen.append, "hooked_late": lambda one: seen.append(one.value), "not_there": seen.append})
    assert importlib.util.find_spec("hooked_late") is not None
    assert importlib.util.find_spec("not_there") is None
    assert seen == [os]
    assert type(importlib.import_module("hooked_late").__loader__).__name__ == "SourceFileLoader"
    assert seen == [os, 1]
    del sys.modules["hooked_late"]


@pytest.mark.slow("two jobs that import the framework")
@pytest.mark.parametrize(
    ("script", "modules", "arguments"),
    [
        ("two_trains.py", TRANSFORMERS, ()),
        pytest.param("two_trains.py", TRANSFORMERS, ("--other-model",), marks=pytest.mark.long),
        pytest.param("two_trains.py", TRANSFORMERS, ("--explicit",), marks=pytest.mark.long),
        pytest.param("two_fits.py", LIGHTNING, ("--same-trainer",), marks=pytest.mark.long),
        pytest.param("two_fits.py", LIGHTNING, ("--tune",), marks=pytest.mark.long),
        pytest.param("two_fits.py", ("pytorch_lightning",), ("--old-package",), marks=pytest.mark.long),
    ],
    ids=lambda value: value[0].strip("-") if isinstance(value, tuple) and value else "",
)
def test_a_script_that_is_killed_in_both_trainings_ends_as_its_original(
    script: str, modules: tuple[str, ...], arguments: tuple[str, ...], tmp_path: Path
) -> None:
    stack = stack_of(script, modules, *arguments)
    killed = stacks.protected(stack, tmp_path / "killed", *kills(4, 10))
    assert killed.files == stacks.original(stack, tmp_path / "original").files != {}
    assert [(one.get("trainer", 1), one["exact"]) for one in killed.of("recovery")] == [(1, True), (2, True)]
    assert len(killed.of("caught_up")) == 2
    assert killed.output.count("holdfast: protecting Trainer of") == (0 if "--explicit" in arguments else 2)
    for unwanted in ("--protect:", "reset to step"):
        assert unwanted not in killed.output


@pytest.mark.slow("three jobs")
def test_two_loops_survive_a_kill_and_a_new_job_resumes_in_the_second(tmp_path: Path) -> None:
    stack = replace(OWN_LOOPS, arguments=("--folder",))
    original = stacks.original(stack, tmp_path / "original")
    killed = stacks.protected(replace(stack, arguments=("--folder", "--steps", "9")), tmp_path / "killed", *kills(8))
    assert killed.output.count("step 0 of 5") == 2, "the restarted ranks do not repeat the first loop"
    assert "--protect" not in killed.output
    assert [one["exact"] for one in killed.of("recovery")] == [True]
    resumed = stacks.protected(stack, tmp_path / "resumed")
    assert [one["resume_step"] for one in resumed.of("formed")] == [5, 9]
    assert resumed.files == original.files != {}


@pytest.mark.slow("a job")
def test_training_that_nothing_protects_is_reported_at_its_first_step(tmp_path: Path) -> None:
    job = stacks.protected(replace(OWN_LOOPS, arguments=("--unprotected",), ranks=1), tmp_path)
    assert job.output.count("holdfast: --protect:") == 1
    before, _, after = job.output.partition("holdfast: --protect: Adam.step() was called outside")
    assert "step 1 of 5" not in before
    assert "run = holdfast.protect(model, optimizer, scheduler)" in after


@pytest.mark.long
@pytest.mark.slow("a job")
@pytest.mark.parametrize(
    ("stack", "reason"),
    [
        (replace(OWN_LOOPS, arguments=("--overlap",)), "protect() was already called"),
        (Stack("", "", "trainer.py", TRANSFORMERS, arguments=("--search",)), "hyperparameter_search() cannot be"),
        (Stack("", "", "trainer.py", TRANSFORMERS, arguments=("--retry",)), "has ended with an exception"),
    ],
    ids=["overlap", "search", "retry"],
)
def test_what_cannot_be_protected_is_refused_by_name(stack: Stack, reason: str, tmp_path: Path) -> None:
    assert reason in stacks.protected(stack, tmp_path, code=2).output


@pytest.mark.long
@pytest.mark.slow("three jobs")
@pytest.mark.parametrize(("script", "modules"), [("trainer.py", TRANSFORMERS), ("lightning_fit.py", LIGHTNING)])
def test_a_script_may_resume_from_its_own_newest_checkpoint(
    script: str, modules: tuple[str, ...], tmp_path: Path
) -> None:
    """The kill follows a checkpoint at the end of an epoch, which is newer than the snapshot."""
    stacks.original(stack_of(script, modules, "--resume", "--steps", "5"), tmp_path / "original")
    shutil.copytree(tmp_path / "original", tmp_path / "killed")
    stack = stack_of(script, modules, "--resume", "--steps", "14")
    killed = stacks.protected(stack, tmp_path / "killed", *kills(5))
    assert killed.files == stacks.original(stack, tmp_path / "original").files
    assert [one["exact"] for one in killed.of("recovery")] == [True]


@pytest.mark.long
@pytest.mark.slow("two or three jobs")
@pytest.mark.parametrize(("earlier_steps", "killed_at"), [(0, (6, 8, 12)), (7, (2, 5))], ids=["fresh", "resumed"])
def test_a_transformers_checkpoint_from_within_an_epoch_does_not_change_a_recovery(
    earlier_steps: int, killed_at: tuple[int, ...], tmp_path: Path
) -> None:
    arguments = ("--resume", "--within-epochs", "--steps")
    if earlier_steps:
        stacks.original(stack_of("trainer.py", TRANSFORMERS, *arguments, str(earlier_steps)), tmp_path / "original")
        shutil.copytree(tmp_path / "original", tmp_path / "killed")
    stack = stack_of("trainer.py", TRANSFORMERS, *arguments, "18")
    killed = stacks.protected(stack, tmp_path / "killed", *kills(*killed_at))
    assert killed.files == stacks.original(stack, tmp_path / "original").files != {}
    assert [one["exact"] for one in killed.of("recovery")] == [True] * len(killed_at)


@pytest.mark.long
@pytest.mark.slow("two or three jobs")
@pytest.mark.parametrize(
    ("earlier_steps", "arguments", "killed_at"),
    [(0, (), (8,)), (0, ("--epoch-hook",), (5, 8, 11, 16)), (7, (), (3, 8)), (7, ("--epoch-hook",), (2, 5))],
    ids=["scheduler", "hook", "resumed", "resumed hook"],
)
def test_a_lightning_checkpoint_from_within_an_epoch_does_not_change_a_recovery(
    earlier_steps: int, arguments: tuple[str, ...], killed_at: tuple[int, ...], tmp_path: Path
) -> None:
    """After it loads one, Lightning skips on_train_epoch_start and the plateau schedulers for one epoch.

    A job that begins from a checkpoint starts its loader twice, so its reference is a protected job without a kill.
    """
    if earlier_steps:
        earlier = stack_of("lightning_resume.py", LIGHTNING, *arguments, "--steps", str(earlier_steps))
        stacks.original(earlier, tmp_path / "original")
        shutil.copytree(tmp_path / "original", tmp_path / "killed")
    stack = stack_of("lightning_resume.py", LIGHTNING, *arguments, "--steps", "22")
    killed = stacks.protected(stack, tmp_path / "killed", *kills(*killed_at))
    unbroken = stacks.protected if earlier_steps else stacks.original
    assert killed.files == unbroken(stack, tmp_path / "original").files != {}
    assert [one["exact"] for one in killed.of("recovery")] == [True] * len(killed_at)


@pytest.mark.long
@pytest.mark.slow("two jobs")
def test_warm_standbys_start_no_tracker_and_take_over_in_a_second_training(tmp_path: Path) -> None:
    stack = stack_of("two_trains.py", TRANSFORMERS)
    killed = stacks.protected(stack, tmp_path / "killed", "--warm-standbys", *kills(10))
    assert killed.files == stacks.original(stack, tmp_path / "original").files != {}
    assert [(one["trainer"], one["exact"]) for one in killed.of("recovery")] == [(2, True)]
    assert [one["source"] for one in killed.of("rank_started") if one["incarnation"]] == ["warm"] * 2
    assert killed.output.partition("runs so far: ")[2].split()[0] == "4", "one for each rank and training"


@pytest.mark.long
@pytest.mark.slow("two jobs")
@pytest.mark.parametrize("arguments", [(), ("--arrays",)], ids=["checkpoints", "arrays"])
def test_a_seq2seq_script_with_counting_callbacks_ends_as_its_original(
    arguments: tuple[str, ...], tmp_path: Path
) -> None:
    stack = stack_of("seq2seq.py", TRANSFORMERS, "--steps", "20", *arguments)
    killed = stacks.protected(stack, tmp_path / "killed", *kills(8))
    assert [one["exact"] for one in killed.of("recovery")] == [True]
    assert killed.files == stacks.original(stack, tmp_path / "original").files != {}


@pytest.mark.long
@pytest.mark.slow("two jobs")
@pytest.mark.parametrize(
    ("arguments", "options"),
    [((), ()), (("--named",), ("--warm-standbys",)), (("--named", "--idle-first"), ("--warm-standbys",))],
    ids=["numbered", "named", "idle"],
)
def test_lightning_keeps_its_best_checkpoint_and_its_log(
    arguments: tuple[str, ...], options: tuple[str, ...], tmp_path: Path
) -> None:
    """The first kill leaves checkpoints that the restored step has not written yet."""
    stack = stack_of("lightning_files.py", LIGHTNING, *arguments)
    killed = stacks.protected(stack, tmp_path / "killed", *options, *kills(4, 6, 10))
    assert [one["exact"] for one in killed.of("recovery")] == [True] * 3
    assert killed.files == stacks.original(stack, tmp_path / "original").files != {}
