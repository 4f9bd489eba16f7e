"""`holdfast ckpt rollback` takes an experiment back in one step, deletes nothing, and can be undone."""

import itertools
import json
import shutil
from pathlib import Path

import pytest

from holdfast.ckpt.cli.app import main
from holdfast.ckpt.cli.export_worker import Worker
from holdfast.ckpt.saver import rollback
from holdfast.ckpt.saver.experiment import ExperimentRecord, newest_position, stored_in
from holdfast.ckpt.saver.ownership import Claim
from holdfast.ckpt.saver.step_selection import committed_steps, name_of
from holdfast.ckpt.universal import folder_moves
from holdfast.ckpt.universal.disk import Disk
from holdfast.ckpt.universal.open import open_checkpoint
from holdfast.ckpt.universal.retention import read_latest, write_latest
from holdfast.ckpt.universal.tools.verify import verify
from holdfast.ckpt.universal.write.save import Part, save_universal
from holdfast.ckpt.universal.write.staging import WriteOptions
from holdfast.ckpt.universal.write.writer import Details
from holdfast.proto.lineage import Start
from holdfast.proto.recovery.skips import SkipLedger

from support.object_store import s3  # noqa: F401

DISPUTE = ".holdfast-differs-1-0.json"


def train(folder, *steps, trial="first", exports=None, start=None):
    """Write checkpoints as a launch does. `trial` tells those of one step apart."""
    folder.mkdir(parents=True, exist_ok=True)
    for step in steps:
        details = Details(metadata={"trainer": {"step": step, "job": trial}})
        part = Part("w", "weight", "U8", (8,), 0, 8, trial.encode().ljust(8))
        save_universal(folder / name_of(step), [part], details, WriteOptions(fsync=False))
        write_latest(folder, name_of(step))
    if not folder.name.startswith("trainer-"):
        ExperimentRecord(folder=folder, keep=None, keep_best=None, hash_seed=0, exports=exports, start=start).update()
    for step in steps if exports else ():
        assert Worker().event_of(folder / name_of(step), folder, exports)["event"] == "export_written"


def trials(folder):
    return {step: open_checkpoint(path).topic("trainer")["job"] for step, path in committed_steps(folder).items()}


def files(folder):
    found = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    return {path: data for path, data in found.items() if path.name != ".holdfast-experiment.json"}


def back(folder, *words):
    return main(["rollback", str(folder), *map(str, words)])


def course(folder, **asked):
    return stored_in(folder).lineage.course_of(Start(step=newest_position(folder)[1], **asked))


@pytest.mark.parametrize("models", ["run/models", "models"])
def test_a_rollback_sets_the_future_aside_and_its_undo_restores_every_file(tmp_path, models):
    train(run := tmp_path / "run", 10, 20, 30, exports=(exports := tmp_path / models))
    train(run / "trainer-2", 5)
    (run / DISPUTE).write_text("[]")
    (exports / name_of(40)).mkdir()
    (exports / name_of(40) / "notes").write_text("mine")
    before = files(tmp_path)
    for _ in range(2):
        assert back(run, 10) == 0
    assert (newest_position(run), read_latest(run).name, course(run).rollback) == ((1, 10), name_of(10), 1)
    assert sorted(path.name for path in exports.iterdir()) == ["rolled-back-1", name_of(10), name_of(40)]
    assert (list(trials(run / "rolled-back-1")), (run / DISPUTE).exists()) == ([20, 30], False)
    assert back(run, "--undo") == 0
    assert (files(tmp_path), stored_in(run).lineage.news(), course(run).rollback) == (before, [], 0)


def test_an_undo_sets_aside_what_was_trained_since_and_remembers_the_applied_choices(tmp_path):
    train(run := tmp_path / "run", 10, 20)
    train(run, 30, start=Start(choices=("ema=none",), step=20))
    assert back(run, 10, "--skip-steps", "12:13") == 0
    assert course(run, choices=("ema=none",)).resume_map == "ema=none"
    (news,) = stored_in(run).lineage.news()
    assert (news.position, news.left) == ((1, 10), (1, 30))
    train(run, 20, trial="second", start=Start(step=10))
    assert (stored_in(run).lineage.news(), course(run).skip_steps) == ([], {"1": "12:13"})
    assert back(run, "--undo") == 0
    assert (trials(run), trials(run / "rolled-back-2")) == (dict.fromkeys((10, 20, 30), "first"), {20: "second"})
    found = course(run, choices=("ema=none",))
    assert (found.resume_map, found.skip_steps, found.has_left_history) == ("", {}, True)


def test_the_skips_of_rollbacks_add_up_and_leave_the_other_skips_in_force(tmp_path):
    train(run := tmp_path / "run", 10)
    train(run / "trainer-2", 5, 6)
    assert back(run / "trainer-2", 5, "--skip-steps", "7:7") == 0
    assert (newest_position(run), course(run).skip_steps) == ((2, 5), {"2": "7:7"})
    for ranges, expected in (("12:13", "12:13"), ("20:20", "12:13,20:20"), ("none", None)):
        assert back(run, 10, "--skip-steps", ranges) == 0
        assert course(run).skip_steps.get("1") == expected
    for option, skipped in (("", [2, 12]), ("4:4", [4, 12])):
        ledger = SkipLedger(0, option)
        ledger.request("12:12")
        ledger.load(SkipLedger(0, "2:2").encoded())
        assert list(filter(ledger.covers, range(20))) == skipped


@pytest.mark.parametrize(
    ("words", "says"),
    [
        ((), "either the step"),
        ((10, "--undo"), "either the step"),
        ((15,), "the nearest are of steps 10, 20, 30"),
        ((20,), "is damaged"),
        (("--undo",), "no rollback to undo"),
        ((10, "--skip-steps", "10:12"), "begins before step 11"),
        ((10, "--skip-steps", "12"), "expected FIRST:LAST"),
    ],
)
def test_bad_input_gets_one_line_and_changes_nothing(tmp_path, capsys, words, says):
    train(run := tmp_path / "run", 10, 20, 30)
    next((run / name_of(20)).rglob("*.safetensors")).write_bytes(b"")
    before = files(run)
    assert back(run, *words) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert (says in line, files(run)) == (True, before), line


def test_a_running_experiment_is_refused(tmp_path, capsys):
    train(run := tmp_path / "run", 10, 20)
    Claim(run, "launch", "its-job", lambda reason: None).check()
    assert back(run, 10) == 2
    assert "is in use by job its-job" in capsys.readouterr().err
    assert list(trials(run)) == [10, 20]


def test_an_undo_is_refused_once_its_checkpoints_are_gone(tmp_path, capsys):
    train(run := tmp_path / "run", 10, 20)
    assert back(run, 10) == 0
    shutil.rmtree(run / "rolled-back-1")
    train(run, 15, trial="second")
    assert (back(run, "--undo"), list(trials(run))) == (2, [10, 15])
    assert "has lost its checkpoint of step 20" in capsys.readouterr().err


class Killed(BaseException):
    """Ends the command without any handler that a kill would skip."""


@pytest.mark.parametrize("renames_folders", [True, pytest.param(False, marks=pytest.mark.long)])
@pytest.mark.parametrize("word", [10, "--undo"])
def test_a_kill_at_any_rename_leaves_all_or_nothing(tmp_path, monkeypatch, word, renames_folders):
    train(template := tmp_path / "template", 10, 20, 30)
    if word == "--undo":
        assert back(template, 10) == 0
        train(template, 20, trial="second")
    before = trials(template)
    after = dict.fromkeys((10, 20, 30) if word == "--undo" else (10,), "first")
    rename, renamed = Disk.rename, folder_moves._renamed
    if not renames_folders:
        monkeypatch.setattr(folder_moves, "_renamed", lambda path, *rest: path.is_file() and renamed(path, *rest))
    for survived in itertools.count():
        run = Path(shutil.copytree(template, tmp_path / str(survived)))
        calls = itertools.count()

        def mortal(disk, source, target, calls=calls, survived=survived):
            if next(calls) >= survived:
                raise Killed
            rename(disk, source, target)

        with monkeypatch.context() as patch:
            patch.setattr(Disk, "rename", mortal)
            try:
                assert back(run, word) == 0
                break
            except Killed:
                assert trials(run) in (before, {10: "first"}, after)
        rollback.finish(run)
        assert trials(run) == (after if survived else before)
        everything = [path.parent for path in run.rglob("COMMIT")]
        assert [verify(path) for path in everything] == [[]] * (4 if word == "--undo" else 3)
    assert survived > 4


@pytest.mark.job
@pytest.mark.slow("many requests to a bucket")
def test_a_rollback_in_a_bucket_is_completed_after_an_interruption_and_undone(tmp_path, s3, capsys):  # noqa: F811
    train(local := tmp_path / "run", 10, 20)
    run = s3.root / "run"
    for path in filter(Path.is_file, local.rglob("*")):
        (run / str(path.relative_to(local))).write_bytes(path.read_bytes())
    (run / DISPUTE).write_bytes(b"[]")
    s3.intercept = lambda request: (
        (403, "AccessDenied") if request.method == "DELETE" and "MANIFEST" in request.path else None
    )
    assert back(run, 10) == 6
    s3.intercept = lambda request: None
    assert list(trials(run)) == [10]
    capsys.readouterr()
    assert back(run, 10, "--json") == 0
    assert json.loads(capsys.readouterr().out)["step"] == 10
    assert (verify(run / "rolled-back-1" / name_of(20)), (run / name_of(20)).files()) == ([], {})
    assert back(run, "--undo") == 0
    assert (verify(read_latest(run)), read_latest(run).name, (run / DISPUTE).read_bytes()) == ([], name_of(20), b"[]")
