"""A check clears the folders that its steps have created, and only lists any other difference."""

import os
from pathlib import Path

from holdfast.launcher.trial.leftovers import Leftovers
from holdfast.runtime.base.repeat.file_times import file_time
from holdfast.runtime.heuristics.file_guard.undo_log import UndoLog

from support.waiting import wait_for


def test_unrecorded_files_leave_a_new_checkpoint_and_all_others_stay_and_are_listed(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    for folder in ("work/out", "own", "named", "elsewhere"):
        (tmp_path / folder).mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "work")
    for name in ("out/edited", "out/gone", "out/taken", "out/same", "../elsewhere/old"):
        Path(name).write_text("earlier")
    latest = os.stat("../elsewhere/old").st_ctime
    wait_for(lambda: file_time() > latest, 10)
    leftovers = Leftovers(["--out=../named"], tmp_path / "own")
    files = UndoLog(tmp_path / "own")
    for folder in ("out/step-1", "out/step-2", "../elsewhere/step-1"):
        files.note(os.path.abspath(folder))
        os.mkdir(folder)
        Path(folder, "vocab.txt").write_text("native")
    for name in ("out/edited", "out/native", "../named/native", "../elsewhere/native"):
        Path(name).write_text("native")
    os.unlink("out/gone")
    os.rename("out/taken", "out/step-2/taken")
    leftovers.undo(tmp_path / "own")
    assert {os.path.relpath(path): how for path, how in leftovers.differences()} == {
        **dict.fromkeys(("out/native", "out/step-2", "../named/native"), "new"),
        **dict.fromkeys(("out/gone", "out/taken"), "removed"),
        "out/edited": "changed",
        "../elsewhere/native": "new or changed",
    }
    assert os.listdir("out/step-2") == ["taken"]
    assert sorted(os.listdir("../elsewhere")) == ["native", "old"]
    assert len(list(tmp_path.glob("holdfast-leftovers-*/**/vocab.txt"))) == 3
