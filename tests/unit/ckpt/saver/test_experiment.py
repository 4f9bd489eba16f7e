"""A checkpoint folder remembers its experiment, and its saver deletes only what no user may want."""

import json
import shutil

import pytest

from holdfast.ckpt.cli.app import main
from holdfast.ckpt.saver.experiment import RECORD, stored_in
from holdfast.ckpt.saver.ownership import Claim
from holdfast.ckpt.saver.step_selection import committed_steps, name_of, still_exists, stored_at
from holdfast.ckpt.saver.store import store_at
from holdfast.ckpt.universal.errors import StorageError
from holdfast.ckpt.universal.tools.verify import verify

from support import saver_hosts
from support.object_store import s3  # noqa: F401
from support.saver import Run, fill
from support.variants import long_except


@pytest.fixture
def folder(request, tmp_path):
    return tmp_path / "run" if request.param == "disk" else request.getfixturevalue("s3").root / "run"


@pytest.fixture
def launch(fake_manager, page):
    """Saves these steps with a new saver, and returns the steps in the folder."""

    def run(folder, *steps, **options):
        for buffer in (0, 1):
            fill(fake_manager, buffer, 0)
        saver = Run(fake_manager, page, folder, **{"keep": None, "keep_best": None, **options})
        for step in steps:
            fill(fake_manager, step // 10 % 2, step)
            saver.await_(lambda step=step: page.due > step)
        assert saver.end() == [f"checkpoint_written {step}" for step in steps]
        return list(committed_steps(folder))

    return run


def put(path, content=b"mine"):
    if hasattr(path, "mkdir"):
        path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)


@pytest.mark.parametrize("folder", long_except(("disk", "bucket"), "disk"), indirect=True)
def test_the_folder_remembers_its_retention_until_another_is_given(folder, launch):
    launch(folder, 10, keep=4, keep_best=2)
    assert launch(folder, 20, 30, 40, 50) == [20, 30, 40, 50]
    assert launch(folder, 60, keep=1) == [50, 60]
    assert (stored_in(folder).keep, stored_in(folder).keep_best) == (1, 2)


@pytest.mark.parametrize("record", [None, b"[" * 100_000, b'{"id": "a", "keep": -1}'], ids=["none", "deep", "wrong"])
def test_without_a_record_a_default_deletes_no_checkpoint_that_a_choice_has_kept(tmp_path, launch, record):
    launch(run := tmp_path / "run", 10, 20, 30, 40, keep=9)
    (run / RECORD).unlink()
    if record:
        put(run / RECORD, record)
    assert launch(run, 50, 60) == [10, 20, 30, 40, 50, 60]
    assert launch(run, 70, 80) == [10, 20, 30, 40, 60, 70, 80]
    assert launch(run, 90, keep=2) == [80, 90]
    assert not record or (run / RECORD).read_bytes() == record


def test_a_moved_experiment_continues_and_an_emptied_folder_begins_another(tmp_path, launch):
    launch(tmp_path / "run", 10, hash_seed=7)
    first = stored_in(tmp_path / "run")
    moved = (tmp_path / "run").rename(tmp_path / "moved")
    put(moved / RECORD, json.dumps(json.loads((moved / RECORD).read_bytes()) | {"of_a_later_release": 1}).encode())
    launch(moved, 20, hash_seed=8)
    assert (stored_in(moved), first.hash_seed) == (first, 7)
    for path in committed_steps(moved).values():
        shutil.rmtree(path)
    launch(moved, 30)
    assert stored_in(moved).id != first.id


def test_a_job_whose_folder_was_moved_does_not_claim_the_next_experiment_at_its_path(tmp_path, launch):
    launch(run := tmp_path / "run", 10)
    claim = Claim(run, "a", "job", lambda reason: None)
    claim.experiment = stored_in(run).id
    run.rename(tmp_path / "moved")
    launch(run, 20)
    with pytest.raises(StorageError, match="another experiment"):
        claim.check()
    assert not list(run.glob(".owner-*"))


@pytest.mark.parametrize("by", ["saver", "command"])
def test_pruning_spares_links_and_their_targets_and_additions(tmp_path, launch, by):
    launch(run := tmp_path / "run", *range(10, 80, 10), keep=9)
    (run / "best").symlink_to(name_of(10))
    (tmp_path / "weights").symlink_to(run / name_of(20) / "weights")
    put(run / name_of(30) / "state/scores.json")
    (run / name_of(40)).rename(tmp_path / "archived")
    (run / name_of(40)).symlink_to(tmp_path / "archived")
    (run / "picked").mkdir()
    (run / "picked/one").symlink_to(f"../{name_of(50)}")
    launch(run, 80, keep=1 if by == "saver" else 9)
    if by == "command":
        assert main(["prune", str(run), "--keep-last", "1"]) == 0
    assert list(committed_steps(run)) == [10, 20, 30, 40, 50, 80]


def test_pruning_spares_the_targets_of_links_in_neighbouring_folders(tmp_path, launch):
    (tmp_path / "runs").mkdir()
    launch(run := tmp_path / "runs/first", 10, 20, 30, 40, keep=9)
    for step, link in ((10, "best"), (20, "models/best"), (30, "runs/second/picked/start")):
        (tmp_path / link).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / link).symlink_to(run / name_of(step))
    assert launch(run, 50, keep=1) == [10, 20, 30, 50]


@pytest.mark.slow("six checkpoints in a bucket")
@pytest.mark.parametrize("folder", ["disk", pytest.param("bucket", marks=pytest.mark.job)], indirect=True)
def test_names_that_the_user_has_taken_are_left_alone(folder, launch):
    theirs = ["latest", RECORD, f"{name_of(10)}/notes", name_of(20), f"{name_of(40)}/state/trainer.json"]
    theirs.append(f".{name_of(10)}.tmp-mine/notes")
    for name in theirs:
        put(folder / name)
    assert launch(folder, 10, 20, keep=2) == [10, 20]
    put(folder / (added := f"{committed_steps(folder)[20].name}/scores"))
    assert launch(folder, 30, 40) == [20, 30, 40]
    assert launch(folder, 50) == [20, 40, 50]
    assert {(folder / name).read_bytes() for name in (*theirs, added)} == {b"mine"}
    assert still_exists(folder / name_of(40), 40)
    assert verify(stored_at(folder / name_of(40))) == []
    published = set()
    other_host = store_at(folder, publish=published.update)
    other_host.refresh()
    launch(folder, 60)
    other_host.refresh()
    assert 60 in published


def test_several_hosts_agree_on_the_name_of_a_step_that_the_user_has_taken(team, runs):
    put(runs / name_of(10) / "notes")
    hosts = team(None, None)
    saver_hosts.keep(hosts, 0, 10)
    saver_hosts.await_(lambda: hosts[0].news, hosts[0].news)
    assert [host.end() for host in hosts] == [["checkpoint_written 10"], []]
    saver_hosts.check(runs / "step-000000010", 10, ["0.w", "1.w"])
