"""The exit code of `holdfast run` for each way in which a job ends, and the run folder that it leaves."""

import argparse
import os
import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from torch.distributed import DistNetworkError, DistStoreError
from torch.distributed.elastic.rendezvous import RendezvousClosedError, RendezvousTimeoutError

from holdfast.launcher.agent.exit_code import JobInterrupted, OnDisk, after_finish, after_stop, unsaved_steps
from holdfast.launcher.agent.run_context import RunFolder
from holdfast.launcher.cli.run import _outcome
from holdfast.proto.errors import ConfigError, JobFailed, TryAgain

NO_FOLDER, EMPTY, OLDER = OnDisk(), OnDisk(folder="ck"), OnDisk(folder="ck", step=20)
BROKEN = replace(OLDER, write_failed=True)


def test_a_finished_job_fails_only_if_requested_state_is_missing() -> None:
    assert [after_finish(disk) for disk in (NO_FOLDER, EMPTY, OLDER)] == [(0, "")] * 3
    code, reason = after_finish(replace(OLDER, missing="the state after step 25"))
    assert code == 1
    assert "the state after step 25 is not in ck (the newest checkpoint is of step 20)" in reason


def test_a_finished_job_without_its_model_folder_is_requeued_only_after_a_stop() -> None:
    disk = replace(OLDER, unexported="a model folder is missing")
    stopped = replace(disk, is_export_stopped=True)
    assert [after_finish(found)[0] for found in (disk, stopped, replace(stopped, missing="the state"))] == [1, 75, 1]


@pytest.mark.parametrize(("disk", "code"), [(NO_FOLDER, 1), (EMPTY, 1), (OLDER, 75), (BROKEN, 1)])
def test_a_stop_without_the_last_step_is_requeued_only_if_it_can_resume_and_save(disk: OnDisk, code: int) -> None:
    assert after_stop("SIGTERM", disk, saved=False)[0] == code
    assert after_stop("SIGTERM", disk, saved=True) == (75, "stopped by SIGTERM")


@pytest.mark.parametrize(
    ("error", "disk", "code"),
    [
        (JobInterrupted("no host came"), NO_FOLDER, 1),
        (JobInterrupted("no host came"), EMPTY, 75),
        (JobInterrupted("no host came"), OLDER, 75),
        (JobInterrupted("no host came"), BROKEN, 1),
        (JobFailed("the same error again"), OLDER, 1),
        (ConfigError("another script"), OLDER, 2),
        (TryAgain("only 1 of 2 hosts"), None, 75),
        (RendezvousTimeoutError("timed out"), None, 75),
        (RendezvousTimeoutError(), None, 75),
        (DistStoreError("1/2 clients joined"), None, 75),
        (DistNetworkError("The server socket has failed to listen on any local network address"), None, 1),
        (RendezvousClosedError("closed"), None, 1),
        (DistNetworkError("Connection reset by peer"), NO_FOLDER, 1),
        (DistNetworkError("Connection reset by peer"), EMPTY, 75),
    ],
)
def test_an_error_asks_for_a_new_start_only_if_that_can_help(error: Exception, disk: OnDisk | None, code: int) -> None:
    """If `disk` is None, this host has not started."""
    run = SimpleNamespace(host=disk and object(), memory=None, saved=False, disk=disk or NO_FOLDER)
    assert _outcome(error, argparse.Namespace(run_path=False), run)[0] == code


def run_folder(job: str) -> RunFolder:
    made = RunFolder(argparse.Namespace(log_dir=None, events=""), job)
    (made.folder / "logs/attempt_0/0").mkdir(parents=True)
    return made


def test_tidying_leaves_the_folders_of_other_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    first, second = run_folder("first"), run_folder("second")
    first.tidy()
    assert not first.folder.exists()
    assert (second.folder / "logs/attempt_0/0").is_dir()


def test_tidying_survives_another_host_that_removes_the_same_folders(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    folder, scandir, removed = run_folder("shared"), os.scandir, []

    def late(path: str) -> object:
        if str(path).endswith("attempt_0") and not removed:
            removed.append(path)
            shutil.rmtree(path)
        return scandir(path)

    monkeypatch.setattr(os, "scandir", late)
    folder.tidy()
    assert removed
    assert list(tmp_path.iterdir()) == []


def test_a_planned_end_without_its_last_steps_says_how_many_are_lost():
    assert "478 steps are lost" in unsaved_steps(OnDisk(folder="saved", step=512), 990)
    assert unsaved_steps(OnDisk(folder="saved", step=989), 990) == ""
