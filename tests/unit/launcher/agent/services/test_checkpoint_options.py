"""Validation of the checkpoint options of `holdfast run`, and the agent's handling of the saver's reports."""

import argparse
import re
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from holdfast.ckpt.cli import app as ckpt
from holdfast.ckpt.saver import damaged, rollback
from holdfast.ckpt.saver.damage_mark import mark_damaged
from holdfast.ckpt.saver.experiment import ExperimentRecord
from holdfast.ckpt.saver.shared_page import SaverPage, newest_checkpoint
from holdfast.ckpt.universal.write.save import Part, save_universal
from holdfast.ckpt.universal.write.staging import WriteOptions
from holdfast.ckpt.universal.write.writer import Details
from holdfast.launcher.agent.rendezvous.bootstrap import Bootstrap
from holdfast.launcher.agent.services.checkpoint_options import check_history, mark, plan_saving, refusal
from holdfast.launcher.agent.services.daemons import SaverProcess
from holdfast.launcher.agent.services.process import LocalJob
from holdfast.launcher.agent.services.write_limit import WriteLimit, WriteProgress
from holdfast.launcher.agent.telemetry.metrics import METRICS
from holdfast.launcher.option_table import OPTIONS, checked_fields
from holdfast.proto.errors import ConfigError
from holdfast.proto.lineage import Course


def ask(*options: str, hosts: int = 1, snapshots: str = "on") -> object:
    parser = argparse.ArgumentParser()
    for option in OPTIONS:
        option.add_to(parser)
    arguments = parser.parse_args(options)
    arguments.snapshots = snapshots
    arguments.given = set(options)
    arguments.implied = {}
    checked_fields(arguments)
    return plan_saving(arguments, hosts)


def write(folder: Path, step: int, *, trainer: bool = True) -> Path:
    folder.mkdir(exist_ok=True)
    path = folder / f"step-{step:08}"
    data = np.arange(4, dtype=np.float32).tobytes()
    details = Details(metadata={"trainer": {"step": step}} if trainer else {})
    save_universal(path, [Part("0.w", "weight", "F32", (4,), 0, 4, data)], details, WriteOptions(fsync=False))
    return path


@pytest.fixture
def runs(tmp_path: Path) -> Iterator[Path]:
    write(tmp_path / "runs", 10)
    write(tmp_path / "runs", 20)
    yield tmp_path / "runs"
    shutil.rmtree(tmp_path / "runs")


def test_by_default_there_is_no_folder_and_no_resume() -> None:
    saving = ask()
    assert (saving.folder, saving.resume, saving.start) == (None, None, -1)  # type: ignore[attr-defined]


def test_the_newest_committed_checkpoint_is_the_latest_whatever_the_pointer_says(runs: Path) -> None:
    (runs / "latest").write_text("step-00000010\n")
    (runs / "step-00000030").mkdir()
    saving = ask("--checkpoint-dir", str(runs), "--resume", "latest")
    assert (saving.resume, saving.start) == (runs / "step-00000020", 20)  # type: ignore[attr-defined]


def test_resume_latest_without_checkpoints_starts_fresh_and_says_so(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    saving = ask("--checkpoint-dir", str(tmp_path / "new"), "--resume", "latest")
    assert (saving.resume, saving.start) == (None, -1)  # type: ignore[attr-defined]
    assert (tmp_path / "new").is_dir()
    assert "no checkpoint found; starting from step 0" in capsys.readouterr().err


def test_a_command_that_replaces_a_programs_launcher_does_not_repeat_that_line(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("HOLDFAST_HANDED_OVER", "1")
    assert ask("--checkpoint-dir", str(tmp_path), "--resume", "latest").resume is None
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("options", "says"),
    [
        (
            ("--checkpoint-dir", "{runs}"),
            "up to step 20, but the run starts from step 0: pass --resume latest",
        ),
        (("--checkpoint-dir", "{runs}", "--resume", "{runs}/step-00000010"), "the run starts from step 10"),
        (("--resume", "latest"), "needs --checkpoint-dir"),
        (("--resume", "{runs}/.."), "not a checkpoint in a supported format"),
        (("--resume", "{runs}/none"), "no such folder"),
        (("--checkpoint-every", "0"), "--checkpoint-every must be at least 1"),
        (("--checkpoint-keep", "0"), "--checkpoint-keep must be at least 1"),
        (("--checkpoint-keep-best", "-1"), "--checkpoint-keep-best must be 0 or more"),
        (("--checkpoint-grace", "0"), "--checkpoint-grace must be above 0"),
        (("--checkpoint-dir", "{runs}/step-00000010/COMMIT/x"), "cannot be written"),
        (("--export-dir", "{runs}/models"), "--export-dir needs --checkpoint-dir"),
        (("--checkpoint-dir", "{runs}", "--export-dir", "{runs}/../runs"), "is where checkpoints go"),
        (("--checkpoint-dir", "{runs}", "--export-dir", "{runs}/step-00000010"), "is where checkpoints go"),
        (("--checkpoint-dir", "{runs}/../a", "--export-dir", "{runs}/step-00000010/COMMIT"), "is a file"),
        (("--checkpoint-dir", "{runs}", "--export-dir", "s3://bucket/models"), "a local path is needed"),
    ],
)
def test_invalid_options_are_refused_in_one_line(options: tuple[str, ...], says: str, runs: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        ask(*(option.format(runs=runs) for option in options))
    assert says.format(runs=runs) in str(caught.value)
    assert "\n" not in str(caught.value)


def test_a_late_host_is_not_refused_because_of_checkpoints_that_its_job_has_written(runs: Path) -> None:
    saving = ask("--checkpoint-dir", str(runs), hosts=2)
    assert (saving.folder, saving.start) == (runs, -1)  # type: ignore[attr-defined]
    with pytest.raises(ConfigError, match="pass --resume latest"):
        check_history(runs, -1, asked=False)  # the check for a multi-host job that starts now


def test_the_first_host_decides_which_checkpoint_the_job_resumes_from(runs: Path) -> None:
    """`latest` may have changed since the first host resolved it."""
    late = ask("--checkpoint-dir", str(runs), "--resume", "latest", hosts=2)
    assert late.encoded_resume() == f"20:{runs / 'step-00000020'}"  # type: ignore[attr-defined]
    first = late.with_resume(f"10:{runs / 'step-00000010'}")  # type: ignore[attr-defined]
    assert (first.resume, first.start) == (runs / "step-00000010", 10)
    assert (late.with_resume("").resume, late.with_resume(None).resume) == (None, None)  # type: ignore[attr-defined]
    path = str(runs / "step-00000010")
    assert ask("--resume", path, hosts=2).with_resume(None).encoded_resume() == f"10:{path}"  # type: ignore[attr-defined]


def test_a_folder_that_another_host_does_not_see_is_refused_in_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast.launcher.agent.services.checkpoint_options.SEEN_S", 0.2)
    here, there = tmp_path / "here", tmp_path / "there"
    mark(here, "j", "secret")
    first = Bootstrap("j", "secret", "h:1", "host0", 2, resume="", checkpoints=True)
    assert refusal(here, "j", "secret", None) == refusal(here, "j", "secret", first) == ""
    assert refusal(here, "j", "secret", replace(first, checkpoints=None)) == ""
    for folder, token in ((there, "secret"), (here, "another")):
        assert "is not the same folder as on host0" in refusal(folder, "j", token, first)
    assert "this host without" in refusal(None, "j", "secret", first)
    assert "this host with:" in refusal(here, "j", "secret", replace(first, checkpoints=False))


def test_jobs_without_snapshots_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="needs snapshots"):
        ask("--checkpoint-dir", str(tmp_path), snapshots="off")


def test_a_run_folder_stands_for_its_newest_checkpoint(runs: Path) -> None:
    assert ask("--resume", str(runs)).encoded_resume() == f"20:{runs / 'step-00000020'}"  # type: ignore[attr-defined]


def test_a_checkpoint_without_a_step_starts_at_0_and_a_damaged_one_is_refused(tmp_path: Path) -> None:
    path = write(tmp_path / "other", 5, trainer=False)
    assert ask("--resume", str(path)).encoded_resume() == f"0:{path}"  # type: ignore[attr-defined]
    manifest = path / "MANIFEST.json"
    manifest.write_bytes(manifest.read_bytes().replace(b"0.w", b"0.x"))
    with pytest.raises(ConfigError, match="MANIFEST"):
        ask("--resume", str(path))


def test_the_event_log_gets_all_saver_reports_and_the_terminal_only_the_first_failure(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    saving = ask("--checkpoint-dir", str(tmp_path / "runs"))
    events = tmp_path / "events.jsonl"
    process = SaverProcess(LocalJob("j", "t", tmp_path), saving, manager_socket="s", world_size=1, events=events)  # type: ignore[arg-type]
    for first in (True, False):
        process.on_news({"event": "checkpoint_failed", "step": 5, "reason": "no space left", "first": first})
    process.on_news({"event": "checkpoint_written", "step": 6, "path": "", "seconds": 1.0})
    said = capsys.readouterr().err
    assert said.count("could not save step 5: no space left; training continues") == 1
    assert "step 6" not in said
    assert events.read_text().count("checkpoint_failed") == 2
    assert '"first"' not in events.read_text()
    process.finish()


def test_the_terminal_gets_one_warning_for_failed_exports_and_one_for_skipped_ones(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    saving = ask("--checkpoint-dir", str(tmp_path / "runs"), "--export-dir", str(tmp_path / "runs/models"))
    events = tmp_path / "events.jsonl"
    process = SaverProcess(LocalJob("j", "t", tmp_path), saving, manager_socket="s", world_size=1, events=events)  # type: ignore[arg-type]
    for step, event in enumerate(["export_failed", "export_skipped"] * 2):
        process.on_news({"event": event, "step": step, "reason": "no space left", "checkpoint": "runs/step"})
    failed, skipped = capsys.readouterr().err.splitlines()
    assert "could not export step 0: no space left" in failed
    assert "holdfast ckpt export runs/step" in failed
    assert "step 1 gets no model folder" in skipped
    process.finish()
    assert events.read_text().count("export_") == 4


def test_an_unsaved_final_step_is_reported_even_if_the_reason_was_reported_before(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    saving, events = ask("--checkpoint-dir", str(tmp_path / "runs")), tmp_path / "events.jsonl"
    process = SaverProcess(LocalJob("j", "t", tmp_path), saving, manager_socket="s", world_size=1, events=events)  # type: ignore[arg-type]
    process.on_news({"event": "checkpoint_failed", "step": 5, "reason": "no space left", "first": True})
    process._closing_s = 1.0
    for step in (9, 8):  # step 8 is the fallback after step 9 has failed
        process.on_news({"event": "checkpoint_failed", "step": step, "reason": "no space left", "first": False})
    said = capfd.readouterr().err
    assert said.count("could not save the final step 9 either") == said.count("either") == 1


class Loop:
    """An event loop that never runs its callbacks."""

    def watch(self, fd: int, call: object) -> None: ...
    def unwatch(self, fd: int) -> None: ...
    def later(self, delay_s: float, call: object) -> None: ...


def test_a_failed_final_save_of_one_trainer_does_not_block_the_next_trainers_checkpoints(
    tmp_path: Path,
) -> None:
    started = tmp_path / "started"
    saving: Any = ask("--checkpoint-dir", str(tmp_path / "runs"))
    here, events = LocalJob("j", "t", tmp_path), tmp_path / "events.jsonl"
    process = SaverProcess(here, saving, manager_socket="s", world_size=1, events=events)
    process.command = ("sh", "-c", f'echo "$*" >> {started}; exit 1')
    process.child.start()
    process.child.watch(Loop())  # type: ignore[arg-type]
    process.follow(2)
    process.child._ended()
    process.child._ended()  # a restart is scheduled, but the job ends first
    assert re.findall(r"--trainer (\d)", started.read_text()) == ["1", "2"]
    process.finish()
    assert re.findall(r"--trainer (\d)", started.read_text()) == ["1", "2", "2"]


def test_without_a_folder_only_the_newest_state_is_saved_in_the_run_folder(runs: Path, tmp_path: Path) -> None:
    saving = ask()
    assert saving.rescue  # type: ignore[attr-defined]
    assert saving.into(tmp_path / "run").folder == tmp_path / "run"  # type: ignore[attr-defined]
    assert saving.into(runs).folder == runs / "again-1", "another run's history is there"  # type: ignore[attr-defined]
    resumed = ask("--resume", str(runs / "step-00000020"))
    assert resumed.into(runs).folder == runs, "the history is this run's own"  # type: ignore[attr-defined]
    told_not_to = ask("--checkpoint-dir", "none")
    assert (told_not_to.folder, told_not_to.rescue) == (None, False)  # type: ignore[attr-defined]


def damage(path: Path, pattern: str = "weights/*.safetensors") -> None:
    file = min(path.glob(pattern))
    file.write_bytes(file.read_bytes()[:-2] + b"??")


def latest(runs: Path, hosts: int = 1) -> Any:
    return ask("--checkpoint-dir", str(runs), "--resume", "latest", hosts=hosts)


@pytest.mark.parametrize("pattern", ["weights/*.safetensors", "MANIFEST.json", "state/trainer.json"])
def test_latest_passes_over_a_damaged_checkpoint_and_keeps_it(runs, capsys, pattern):
    damage(runs / "step-00000020", pattern)
    saving = latest(runs, hosts=2)
    assert (runs / "step-00000020").is_dir(), "a host that may not own the folder moves nothing"
    assert saving.intact().encoded_resume() == f"10:{runs / 'step-00000010'}"
    assert "step 20 is damaged" in capsys.readouterr().err
    assert min((runs / "damaged-step-00000020").glob(pattern)).read_bytes().endswith(b"??")
    assert (runs / "latest").read_text() == "step-00000010\n"
    damage(write(runs, 20))
    assert latest(runs).intact().start == 10
    assert (runs / "damaged-2-step-00000020").is_dir()


def test_nothing_moves_if_no_checkpoint_is_intact(runs):
    for path in (paths := sorted(runs.iterdir())):
        damage(path)
    with pytest.raises(ConfigError, match=r"no checkpoint in .* is intact"):
        latest(runs).intact()
    assert sorted(runs.iterdir()) == paths


def test_a_large_checkpoint_is_passed_over_once_a_rank_has_found_its_damage(runs, monkeypatch):
    monkeypatch.setattr(damaged, "VERIFIED_BYTES_MAX", 0)
    damage(runs / "step-00000020")
    assert latest(runs).intact().start == 20
    assert mark_damaged(runs / "step-00000020", "digest mismatch")
    assert latest(runs).intact().start == 10


def seconds_allowed(progress, *, stall_s=20.0, signals_s=(0.0,)):
    limit = WriteLimit(20.0, stall_s)
    for now_s in range(1000):
        if limit.left_s(now_s, progress(now_s), [at_s for at_s in signals_s if at_s <= now_s]) <= 0:
            return now_s
    return None


def test_only_a_stall_an_explicit_limit_or_a_second_signal_ends_the_last_write():
    assert seconds_allowed(WriteProgress) is None
    assert seconds_allowed(lambda now_s: WriteProgress(min(now_s, 100))) == 120
    assert seconds_allowed(lambda now_s: WriteProgress(0, max(0, 100 - now_s) << 30)) == 120
    assert seconds_allowed(WriteProgress, stall_s=0.0) == 20
    assert seconds_allowed(WriteProgress, signals_s=(0.0, 0.1)) is None
    assert seconds_allowed(WriteProgress, signals_s=(0.0, 5.0)) == 20
    assert seconds_allowed(WriteProgress, signals_s=(0.0, 50.0)) == 50
    assert [ask(*options).is_grace_given for options in ((), ("--checkpoint-grace", "20"))] == [False, True]


def test_the_age_of_the_newest_checkpoint_runs_from_its_commit(tmp_path, monkeypatch):
    SaverPage.create(path := tmp_path / "page")
    page = SaverPage(path)
    assert newest_checkpoint(path) is None
    page.add_checkpoints(1, [10])
    assert newest_checkpoint(path) == {"step": 10, "age_seconds": None}, "an earlier job has written it"
    for now_s in (1000.0, 1060.0):
        monkeypatch.setattr("time.time", lambda now_s=now_s: now_s)
        page.add_checkpoints(1, [10, 20])
    status = {"checkpoint": newest_checkpoint(path)}
    assert [METRICS[name][1](status) for name in ("checkpoint_step", "checkpoint_age_seconds")] == [20, 60]
    page.close()


def launch(folder: Path, *options: str, saves: int = 0) -> Any:
    """Plan a launch, record it as its saver does, and then write a checkpoint."""
    saving: Any = ask("--checkpoint-dir", str(folder), *options)
    ExperimentRecord(folder=folder, keep=None, keep_best=None, hash_seed=0, start=saving.origin).update()
    if saves:
        write(folder, saves)
    return saving


def test_a_repeated_command_continues_from_its_descendant_of_the_named_checkpoint(runs: Path, tmp_path: Path) -> None:
    branch, options = tmp_path / "branch", ("--resume", str(runs), "--resume-map", "lr=script")
    for saves in (0, 30):  # The first launch is killed before its first checkpoint.
        first = launch(branch, *options, saves=saves)
        assert (first.resume, first.course) == (runs / "step-00000020", Course(named=str(runs), resume_map="lr=script"))
        event = {"event": "branched", "parent": str(runs), "checkpoint": str(first.resume), "step": 20}
        assert first.lineage_events() == ([] if saves else [event])
    write(runs, 90)
    for start in (30, 40):
        again = launch(branch, *options, saves=start + 10)
        assert (again.resume, again.course) == (
            branch / f"step-{start:08}",
            Course(has_parent=True, has_left_history=True),
        )
        assert again.lineage_events() == []
    runs.rename(tmp_path / "archived")
    assert launch(branch, *options).start == 50
    with pytest.raises(ConfigError, match="up to step 50, but the run starts from step 10"):
        launch(branch, "--resume", str(tmp_path / "archived/step-00000010"))
    runs.mkdir()


def test_checkpoints_that_do_not_descend_from_the_named_one_never_win(runs: Path, tmp_path: Path) -> None:
    launch(other := tmp_path / "other", "--resume", "latest", saves=5)
    launch(other, "--resume", str(runs))
    launch(other, "--resume", "latest", saves=30)
    with pytest.raises(ConfigError, match="up to step 30, but the run starts from step 20"):
        launch(other, "--resume", str(runs))


def test_a_branch_continues_a_later_trainer_of_its_script(runs: Path, tmp_path: Path) -> None:
    launch(branch := tmp_path / "branch", "--resume", str(runs))
    write(branch / "trainer-2", 5)
    write(runs, 90)
    again = launch(branch, "--resume", str(runs))
    assert (again.resume, again.course) == (runs / "step-00000020", Course(has_parent=True, has_left_history=True))


@pytest.mark.parametrize("resume", ["latest", "{runs}"])
def test_each_choice_applies_once_unless_its_checkpoint_is_named(runs: Path, resume: str) -> None:
    def applied(choices: str, saves: int, resume: str = resume.format(runs=runs)) -> str:
        return str(launch(runs, "--resume", resume, "--resume-map", choices, saves=saves).course.resume_map)

    assert [applied("ema=none", saves) for saves in (0, 30, 40)] == ["ema=none", "ema=none", ""]
    assert [applied("ema=none, lr=script", saves) for saves in (50, 60)] == ["lr=script", ""]
    assert [applied("ema=none", saves, str(runs / "step-00000060")) for saves in (70, 80)] == ["ema=none", ""]
    for choice in ("data=none", "data=saved"):  # The data may change again.
        assert [applied(choice, 90 + 2 * (choice == "data=saved") + more) for more in (0, 1)] == [choice] * 2
    assert bool(launch(runs, "--resume", resume.format(runs=runs)).course.named) == (resume != "latest")


def test_a_host_that_arrives_after_the_first_checkpoint_takes_the_first_hosts_course(
    runs: Path, tmp_path: Path
) -> None:
    options = ("--resume", str(runs), "--resume-map", "lr=script")
    first = launch(branch := tmp_path / "branch", *options, saves=30)
    late: Any = ask("--checkpoint-dir", str(branch), *options, hosts=2)
    adopted = late.with_resume(first.encoded_resume(), first.course)
    assert (adopted.resume, adopted.course, adopted.origin) == (first.resume, first.course, first.origin)
    assert first.refreshed().resume == branch / "step-00000030"


def test_the_usual_command_completes_an_interrupted_rollback_and_logs_it_once(runs: Path, monkeypatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(rollback, "finish", lambda folder: None)
        assert ckpt.main(["rollback", str(runs), "10", "--skip-steps", "12:13"]) == 0
    first = launch(runs, "--resume", "latest", saves=20)
    assert (first.start, first.course.skips_of(1), first.course.has_left_history) == (10, "12:13", True)
    (event,) = first.lineage_events()
    assert (event["event"], event["step"], event["from_step"]) == ("rolled_back", 10, 20)
    again = launch(runs, "--resume", "latest")
    assert (again.start, again.course.skips_of(1), again.lineage_events()) == (20, "12:13", [])


def test_a_command_that_names_a_step_after_a_rollback_continues_from_that_rollback(runs: Path) -> None:
    usual = ("--resume", str(runs / "step-00000020"))
    launch(runs, *usual, saves=30)
    assert ckpt.main(["rollback", str(runs), "10"]) == 0
    assert [launch(runs, *usual, saves=saves).start for saves in (15, 25, 0)] == [10, 15, 25]
