"""After a run of a trial, the files are as that run found them."""

import contextlib
import os
import shutil
from pathlib import Path

import pytest
import safetensors.torch
import tokenizers
import torch

from holdfast.runtime.heuristics.file_guard.atomic_save import atomic
from holdfast.runtime.heuristics.file_guard.interceptor import FilePolicy
from holdfast.runtime.heuristics.file_guard.step_watch import FileWatch
from holdfast.runtime.heuristics.file_guard.undo_log import UndoLog


def tree():
    return {
        path: os.readlink(path) if path.is_symlink() else path.is_dir() or path.read_bytes()
        for path in Path().rglob("*")
    }


@pytest.fixture
def run_folder(tmp_path, monkeypatch):
    (tmp_path / "work" / "old" / "empty").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "work")
    for name in ("old/weights", "best.pt", "state.json", "log"):
        Path(name).write_text(name)
    os.symlink("old", "latest")
    return tmp_path


def process(run_folder):
    return contextlib.closing(FileWatch(UndoLog(run_folder)))


def test_the_checkpoints_of_several_processes_are_undone_and_the_earlier_ones_return(run_folder, tmp_path):
    before = tree()
    os.utime("old", (5, 5))
    for name in ("step-2", "step-6"):
        with process(run_folder):
            os.makedirs("partial/inner")
            safetensors.torch.save_file({"weight": torch.ones(2)}, "partial/inner/model.safetensors")
            tokenizers.Tokenizer(tokenizers.models.BPE()).save("partial/tokenizer.json")
            os.rename("partial", name)
            shutil.rmtree(os.readlink("latest"))
            os.unlink("latest")
            os.symlink(name, "latest")
            os.replace("best.pt", "best.previous.pt")
            atomic(torch.save, tmp_path)(name, "best.pt")
            Path("state.json").write_text(name)
            for mode in ("a", "w", "a"):
                for log in ("log", "new log"):
                    with open(log, mode) as file:
                        file.write(f"{name} {mode}")
    assert torch.load("best.pt") == "step-6"
    UndoLog(run_folder).undo()
    assert tree() == before
    assert os.path.getmtime("old") == 5
    assert not (run_folder / "undo").exists()


def test_what_other_programs_may_have_written_stays(run_folder):
    with process(run_folder):
        os.mkdir("results")
        Path("results/ours").write_text("ours")
        Path("table").write_text("header ")
        for name in ("table", "log"):
            with open(name, "a") as file:
                file.write("row")
        exec("open('cache', 'w').close()", {"__name__": "torch._inductor.codecache"})
    Path("results/theirs").write_text("theirs")
    for name in ("table", "log"):
        with open(name, "a") as file:
            file.write("!")
    UndoLog(run_folder).undo()
    assert os.listdir("results") == ["theirs"]
    assert [Path(name).read_text() for name in ("table", "log", "cache")] == ["header row!", "logrow!", ""]


def test_changes_are_undone_once(run_folder):
    with process(run_folder):
        Path("state.json").write_text("tried")
    UndoLog(run_folder).undo()
    Path("state.json").write_text("trained")
    UndoLog(run_folder).undo()
    assert Path("state.json").read_text() == "trained"


def test_policies_share_one_wrapper_which_goes_even_if_the_older_policy_closes_first(run_folder):
    original = os.remove
    before = tree()
    refused = []
    older = FilePolicy()
    older.handle(remove=lambda remove, path: refused.append(path))
    with contextlib.closing(older), process(run_folder):
        assert os.remove.__wrapped__ is original
        os.remove("log")
        older.close()
        os.remove("best.pt")
    assert os.remove is original
    assert (refused, before.keys() - tree().keys()) == (["log"], {Path("best.pt")})
    UndoLog(run_folder).undo()
    assert tree() == before
