"""A job that starts over after its drill finds the files that its first process found."""

import contextlib
import os
import shutil
import sqlite3
from pathlib import Path

import pytest
import safetensors.torch
import tokenizers
import torch

from holdfast.proto import env
from holdfast.runtime.heuristics.drill.file_watch import FileWatch
from holdfast.runtime.heuristics.drill.rehearsed import RehearsedFiles
from holdfast.runtime.heuristics.file_guard.atomic_save import atomic
from holdfast.runtime.heuristics.file_guard.interceptor import FilePolicy
from holdfast.runtime.heuristics.search.places import root

from support.repeated_files import tick


def tree():
    return {
        path: os.readlink(path) if path.is_symlink() else path.is_dir() or path.read_bytes()
        for path in Path().rglob("*")
    }


@pytest.fixture
def environment(tmp_path, monkeypatch):
    (tmp_path / "work" / "old" / "empty").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "work")
    for name in ("old/weights", "best.pt", "state.json", "log"):
        Path(name).write_text(name)
    os.symlink("old", "latest")
    return {env.SETUP_RECORDS: str(tmp_path)}


def process(environment):
    return contextlib.closing(FileWatch(RehearsedFiles(environment)))


def test_the_checkpoints_of_several_processes_are_undone_and_the_earlier_ones_return(environment, tmp_path):
    before = tree()
    os.utime("old", (5, 5))
    for name in ("step-2", "step-6"):
        with process(environment):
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
    RehearsedFiles(environment).undo()
    assert tree() == before
    assert os.path.getmtime("old") == 5
    assert not list(tmp_path.glob(".*-drill"))


def test_what_other_programs_may_have_written_stays(environment):
    with process(environment):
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
    RehearsedFiles(environment).undo()
    assert os.listdir("results") == ["theirs"]
    assert [Path(name).read_text() for name in ("table", "log", "cache")] == ["header row!", "logrow!", ""]


def test_a_database_is_named_because_its_rows_stay(environment):
    with process(environment) as watch, contextlib.closing(sqlite3.connect("rows.db")) as rows, open("log", "a") as log:
        tick()
        rows.execute("create table losses(loss)")
        print("row", file=log, flush=True)
        assert [path for path in watch.unseen() if Path(path).parent == Path.cwd()] == [os.path.abspath("rows.db")]


def test_only_a_database_that_the_script_itself_writes_to_prevents_a_drill(environment):
    def names(*variables):
        paths = watch.databases(lambda: [root(":variable", value) for value in variables])
        return [Path(path).name for path in paths if Path(path).parent == Path.cwd()]

    with contextlib.closing(sqlite3.connect("open.db")) as held, process(environment) as watch:
        tick()
        assert names(held) == []
        held.execute("create table losses(loss)")
        assert (names(), names(held)) == ([], ["open.db"])
        with contextlib.closing(sqlite3.connect("brief.db")) as brief:
            brief.execute("create table losses(loss)")
        assert names() == ["brief.db"]


def test_changes_are_undone_once_and_not_after_they_were_accepted(environment):
    for settle in (RehearsedFiles.undo, RehearsedFiles.keep):
        with process(environment):
            Path("state.json").write_text("rehearsed")
        settle(RehearsedFiles(environment))
        Path("state.json").write_text("trained")
        RehearsedFiles(environment).undo()
        assert Path("state.json").read_text() == "trained"


def test_policies_share_one_wrapper_which_goes_even_if_the_older_policy_closes_first(environment):
    original = os.remove
    before = tree()
    refused = []
    older = FilePolicy()
    older.handle(remove=lambda remove, path: refused.append(path))
    with contextlib.closing(older), process(environment):
        assert os.remove.__wrapped__ is original
        os.remove("log")
        older.close()
        os.remove("best.pt")
    assert os.remove is original
    assert (refused, before.keys() - tree().keys()) == (["log"], {Path("best.pt")})
    RehearsedFiles(environment).undo()
    assert tree() == before
