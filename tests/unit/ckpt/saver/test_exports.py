"""The model folders of --export-dir: what the saver queues and retains, and what its child writes and replaces."""

import errno
import os
import shutil
import subprocess
import threading
from datetime import timedelta
from pathlib import Path
from subprocess import PIPE

import pytest
import safetensors.torch
import torch
from safetensors.numpy import load_file

from holdfast.ckpt.cli.export_worker import Worker
from holdfast.ckpt.saver.experiment import RECORD, ExperimentRecord
from holdfast.ckpt.saver.exporter import Exporter, passed_over
from holdfast.ckpt.saver.step_selection import committed_steps, companions_in, name_of
from holdfast.ckpt.universal.disk import Disk
from holdfast.ckpt.universal.tools.verify import verify
from holdfast.ckpt.universal.write.save import Part, save_universal
from holdfast.ckpt.universal.write.writer import Details
from holdfast.proto import env
from holdfast.runtime.base.state.model_configs import for_export

from support import saver_hosts
from support.saver import A, B, Run, fill


def checkpoint(folder: Path, step: int, value: int = 1) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    shutil.rmtree(folder / name_of(step), ignore_errors=True)
    save_universal(folder / name_of(step), [Part("w", "weight", "U8", (4,), 0, 4, bytes([value] * 4))])
    return folder / name_of(step)


def export(source: Path, **options: object) -> dict:
    """Export as a job does, whose saver has stored the experiment's record."""
    ExperimentRecord(folder=source.parent, keep=None, keep_best=None, hash_seed=0).update()
    return Worker().event_of(source, source.parent, source.parent.with_name("models"), **options)


def value_in(folder: Path) -> int:
    return int(load_file(folder / "model.safetensors")["w"][0])


def save(run, fake_manager, *steps):
    for step in steps:
        fill(fake_manager, step // 10 % 2, step)
        run.await_(lambda step=step: run.page.due > step)


def events(news, kind):
    return [event["step"] for event in news if event["event"] == kind]


@pytest.fixture
def gate(monkeypatch):
    """Runs the exports in this process, once the event is set."""
    opened = threading.Event()

    def ask(exporter, source):
        assert opened.wait(120)
        return Worker().event_of(source, exporter.checkpoints, exporter.exports, was_full=exporter._was_full)

    monkeypatch.setattr(Exporter, "_ask", ask)
    yield opened
    opened.set()


def test_each_checkpoint_gets_a_folder_with_the_tokenizer_even_if_the_child_or_the_files_are_lost(
    fake_manager, page, tmp_path
):
    (files := companions_in(tmp_path, 1) / "templates").mkdir(parents=True)
    (files / "chat.jinja").write_text("hello")
    run = Run(fake_manager, page, tmp_path / "run", exports=tmp_path / "models", keep=1)
    save(run, fake_manager, 10)
    run.saver.exporter.wait()
    with run.saver.exporter._child as child:
        child.kill()
    shutil.rmtree(files.parent)
    save(run, fake_manager, 30)
    run.end()
    run.saver.finish_exports()
    assert (events(run.news, "export_written"), events(run.news, "export_skipped")) == ([10, 30], [20])
    assert sorted(os.listdir(tmp_path / "models")) == [name_of(10), name_of(30)]
    for step in (10, 30):
        folder = tmp_path / "models" / name_of(step)
        weights = {name: value.tolist() for name, value in load_file(folder / "model.safetensors").items()}
        assert weights == {"0.w": (A + step).tolist(), "1.w": (B + step).tolist()}
        assert (folder / "templates/chat.jinja").read_text() == "hello"
    assert verify(tmp_path / "run" / name_of(30)) == []
    assert all("it has only weights" in news["notes"][0] for news in run.news if news["event"] == "export_written")


def test_a_stalled_export_blocks_no_checkpoint_and_pruning_waits_for_it(fake_manager, page, tmp_path, gate):
    run = Run(fake_manager, page, tmp_path / "run", exports=tmp_path / "models", keep=1)
    save(run, fake_manager, 10, 20, 30, 40, 50)
    run.end()
    assert list(committed_steps(tmp_path / "run")) == [10, 20, 30, 40, 50]
    gate.set()
    assert run.saver.finish_exports() == ""
    assert (events(run.news, "export_written"), events(run.news, "export_skipped")) == ([10, 20, 30, 40, 50], [])
    assert list(committed_steps(tmp_path / "run")) == [50]


@pytest.mark.parametrize("failing", [(10,), (10, 20, 30, 40, 50)])
def test_failed_exports_are_tried_again_and_the_end_names_one_that_is_lost(fake_manager, page, tmp_path, gate, failing):
    gate.set()
    (models := tmp_path / "models").write_text("in the way")
    run = Run(fake_manager, page, tmp_path / "run", exports=models, keep=1)
    for step in failing:
        save(run, fake_manager, step)
        run.saver.exporter.wait()
    run.end()
    assert "is not in" in run.saver.finish_exports()
    models.unlink()
    missing = run.saver.finish_exports()
    assert sorted(os.listdir(models)) == [name_of(step) for step in failing[-3:]]
    assert bool(missing) == (len(failing) > 3)


def test_a_checkpoint_that_meets_the_quota_gets_the_space_of_the_running_export(fake_manager, page, tmp_path):
    class Shared(Disk):
        def allocate(self, fd, nbytes):
            if child.poll() is None:
                raise OSError(errno.EDQUOT, "Disk quota exceeded")

    with subprocess.Popen(["sh", "-c", "cat > /dev/null; :"], bufsize=0, stdin=PIPE, stdout=PIPE) as child:
        checkpoint(tmp_path / "run", 10)
        run = Run(fake_manager, page, tmp_path / "run", Shared(), exports=tmp_path / "models")
        run.saver.exporter._child = child
        run.saver.exporter.begin()
        save(run, fake_manager, 20)
    run.end()
    assert (events(run.news, "checkpoint_written"), run.saver.finish_exports()) == ([20], "")
    assert events(run.news, "export_written") == [10, 20]


def test_only_the_host_that_commits_exports(team, runs, tmp_path, gate):
    gate.set()
    (files := companions_in(tmp_path, 1)).mkdir()
    hosts = team(None, None, companions=files)
    (files / "tokenizer.json").write_text("{}")
    for host in hosts:
        host.saver.exporter = Exporter(runs, tmp_path / "models", trainer=1, report=host.news.append)
    saver_hosts.keep(hosts, 0, 10)
    saver_hosts.await_(lambda: events(hosts[0].news, "export_written"), hosts[0].news)
    assert [host.end() for host in hosts] == [["checkpoint_written 10", "export_written 10"], []]
    for host in hosts:
        host.saver.exporter.close()
    saver_hosts.check(runs / name_of(10), 10, ["0.w", "1.w"])
    assert (tmp_path / "models" / name_of(10) / "tokenizer.json").read_text() == "{}"


def test_a_new_saver_completes_the_folders_of_all_trainers_and_removes_only_its_leftovers(tmp_path, gate):
    gate.set()
    run, models, news = tmp_path / "run", tmp_path / "models", []
    export(checkpoint(run, 10))
    checkpoint(run, 20, 2)
    checkpoint(run / "trainer-2", 10, 3)
    others = [".holdfast-export-mine", ".step-00000020.tmp-0123456789ab", "notes"]
    for name in (*others, ".holdfast-export-0123456789abcdef/new"):
        (models / name).mkdir(parents=True)
    exporter = Exporter(run, models, trainer=2, report=news.append)
    exporter.begin()
    exporter.wait()
    exporter.close()
    assert [value_in(Path(event["path"])) for event in news] == [2, 3]
    assert sorted(os.listdir(models)) == [*others, name_of(10), name_of(20), "trainer-2"]


def test_a_step_that_is_trained_again_replaces_its_folder_but_deletes_nothing_of_others(tmp_path):
    target = tmp_path / "models" / name_of(10)
    export(checkpoint(tmp_path / "run", 10, 1))
    run = (tmp_path / "run").rename(tmp_path / "moved")
    export(checkpoint(run, 10, 2))
    assert (os.listdir(target.parent), value_in(target)) == ([target.name], 2)
    (target / "scores.txt").write_text("0.9")
    export(checkpoint(run, 10, 3))
    (kept,) = target.parent.glob("replaced-*")
    assert (value_in(target), value_in(kept), (kept / "scores.txt").read_text()) == (3, 2, "0.9")


@pytest.mark.parametrize("other", ["at the old path", "a copy", "the user"])
def test_the_folder_of_another_experiment_stays_and_the_model_gets_another_name(tmp_path, gate, other):
    gate.set()
    run, target = tmp_path / "run", tmp_path / "models" / name_of(10)
    export(checkpoint(run, 10, 1))
    if other == "at the old path":
        run.rename(tmp_path / "archived")
    elif other == "a copy":
        run = shutil.copytree(run, tmp_path / "copy")
    else:
        (target / ".holdfast/export.json").write_text("[" * 100_000)
    for value in (2, 3):
        export(checkpoint(run, 10, value))
        assert [value_in(path) for path in sorted(target.parent.iterdir())] == [1, value]
    exporter = Exporter(run, target.parent, trainer=1, report=[].append)
    exporter.begin()
    assert exporter.finish() == f"{target} is not this experiment's, so its last model is in {target}-2"


def test_a_model_folder_without_an_identity_is_set_aside_only_by_the_experiment_of_its_time(tmp_path):
    run, models = tmp_path / "run", tmp_path / "models"
    for step in (10, 20):
        Worker().event_of(checkpoint(run, step, 1), run, models)
    assert export(checkpoint(run, 10, 2))["path"] == str(models / name_of(10))
    assert [value_in(path) for path in models.glob("replaced-*")] == [1]
    shutil.rmtree(run)
    run.mkdir()
    ExperimentRecord(folder=run, keep=None, keep_best=None, hash_seed=0).update()
    assert export(checkpoint(run, 20, 3))["taken"] == str(models / name_of(20))


@pytest.mark.parametrize("was_full", [False, True])
def test_an_export_leaves_the_quota_of_the_next_checkpoint(tmp_path, monkeypatch, was_full):
    def reserve(*arguments):
        if arguments[-1] > quota_bytes:
            raise OSError(errno.EDQUOT, "Disk quota exceeded")

    source = checkpoint(tmp_path / "run", 10)
    nbytes = sum(path.stat().st_size for path in source.rglob("*"))
    monkeypatch.setattr(*((os, "posix_fallocate") if was_full else (Disk, "allocate")), reserve)
    quota_bytes = nbytes
    assert "needed for the next checkpoint" in export(source, was_full=was_full)["reason"]
    quota_bytes = 2 * nbytes
    assert export(source, was_full=was_full)["event"] == "export_written"
    assert sorted(os.listdir(source.parent)) == [RECORD, source.name]


def test_a_failed_export_leaves_nothing_and_none_takes_the_space_of_a_checkpoint(tmp_path, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    source, target = checkpoint(tmp_path / "run", 10), tmp_path / "models" / name_of(10)
    ExperimentRecord(folder=source.parent, keep=None, keep_best=None, hash_seed=0).update()
    with monkeypatch.context() as patch:
        patch.setattr(Disk, "pwrite", full)
        assert "no space left" in export(source)["reason"]
    nbytes = sum(path.stat().st_size for path in source.rglob("*"))
    monkeypatch.setattr("holdfast.ckpt.saver.disk_space.free_bytes", lambda _: 1.1 * nbytes + 1)
    assert "needed for the next checkpoint" in export(source)["reason"]
    assert os.listdir(target.parent) == []
    monkeypatch.setattr("holdfast.ckpt.saver.disk_space.free_bytes", lambda _: 2 * nbytes)
    assert export(source)["event"] == "export_written"


def test_the_due_steps_between_two_checkpoints_are_passed_over():
    pairs = [(-1, 10), (10, 20), (10, 15), (10, 21), (15, 40)]
    assert [list(passed_over(*pair, 10)) for pair in pairs] == [[], [], [], [20], [20, 30]]
    assert not passed_over(10, 90, timedelta(minutes=1))


class Tokenizer:
    def __init__(self, error=None):
        self.error = error
        self.saves = 0

    def save_pretrained(self, folder):
        self.saves += 1
        Path(folder, "tokenizer.json").write_text("{}")
        if self.error:
            raise self.error


def test_a_tokenizer_is_saved_as_a_copy_and_its_failure_only_warns(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("LOCAL_RANK", "0")
    monkeypatch.setenv(env.SETUP_RECORDS, str(tmp_path))
    for_export([None], 1)
    assert os.listdir(tmp_path) == []
    for_export([Tokenizer(TypeError("not serializable"))], 1)
    assert "not serializable" in capsys.readouterr().err
    assert not companions_in(tmp_path, 1).exists()
    for_export([tokenizer := Tokenizer()], 1)
    assert (os.listdir(companions_in(tmp_path, 1)), tokenizer.saves) == (["tokenizer.json"], 0)


def test_model_folders_have_an_interval_of_their_own_and_the_last_step_gets_one(fake_manager, page, tmp_path):
    run = Run(fake_manager, page, tmp_path / "run", exports=tmp_path / "models", every=20, export_every=30, keep=1)
    save(run, fake_manager, 20, 30, 40)
    fill(fake_manager, 1, 45)
    run.end()
    assert (run.saver.finish_exports(), events(run.news, "export_written")) == ("", [30, 45])
    assert events(run.news, "export_skipped") == []


def test_model_folders_have_their_own_dtype_and_may_follow_the_clock(tmp_path):
    weights = torch.tensor([1.001, 2.5])
    (tmp_path / "run").mkdir()
    for step, time_s in ((1, 3600.0), (2, 7199.0), (3, 7200.0)):
        part = Part("w", "weight", "F32", (2,), 0, 2, weights.numpy().tobytes())
        details = Details(metadata={"trainer": {"time": time_s}})
        save_universal(source := tmp_path / "run" / name_of(step), [part], details)
        assert export(source, every="1h", dtype="bf16").get("event") == (None if step == 2 else "export_written")
    stored = safetensors.torch.load_file(tmp_path / "models" / name_of(3) / "model.safetensors")["w"]
    assert (stored.dtype, stored.tolist()) == (torch.bfloat16, weights.bfloat16().tolist())
