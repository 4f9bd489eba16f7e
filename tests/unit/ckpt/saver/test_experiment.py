"""A checkpoint folder remembers its experiment, and its saver deletes only what no user may want."""

import json
import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta

import pytest

from holdfast.ckpt.cli.app import main
from holdfast.ckpt.saver.experiment import RECORD, stored_in
from holdfast.ckpt.saver.interval import milestones
from holdfast.ckpt.saver.ownership import Claim
from holdfast.ckpt.saver.pacing import Pacing
from holdfast.ckpt.saver.shared_page import Generation
from holdfast.ckpt.saver.step_selection import committed_steps, name_of, still_exists, stored_at
from holdfast.ckpt.saver.store import store_at
from holdfast.ckpt.universal.errors import StorageError
from holdfast.ckpt.universal.tools.verify import verify
from holdfast.launcher.cli import save
from holdfast.proto.lease import PAGE_BYTES, LeasePage, StepCommit
from holdfast.proto.recovery.interval import History, Tally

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


@pytest.mark.parametrize(
    ("stored", "losses"),
    [
        ({"launch": "a", "is_running": True, "current": {"running_s": 500.0, "failures": 3}}, 1),
        ({"launch": "a", "is_running": False, "current": {"running_s": 500.0, "failures": 3}}, 0),
        ({"earlier": {"losses": -1}}, None),
        ("damaged", None),
        (None, None),
    ],
    ids=["lost", "stopped", "negative", "damaged", "none"],
)
def test_the_folder_remembers_failures_and_the_ranks_learn_them(tmp_path, page, launch, stored, losses):
    launch(run := tmp_path / "run", 10, keep=7)
    record = json.loads((run / RECORD).read_bytes()) | {"history": stored}
    put(run / RECORD, json.dumps({name: value for name, value in record.items() if value is not None}).encode())
    launch(run, 20, mtbf_s=3600.0, launch="b")
    earlier = Tally() if losses is None else Tally(running_s=500, failures=3, losses=losses)
    found = stored_in(run)
    assert (found.keep, found.history.launch, found.history.is_running) == (7, "b", False)
    assert (found.history.earlier, page.earlier) == (earlier, replace(earlier, losses=0))


def test_an_automatic_checkpoint_is_measured_by_the_commits_of_rank_0(tmp_path, page):
    lease = LeasePage(memoryview(memory := bytearray(PAGE_BYTES)))
    with (tmp_path / "lease").open("wb", buffering=0) as file:

        def commit(step, time_s):
            lease.add_commit(StepCommit(time_s, 1.0, 0.0, step, 0, 1, 1))
            os.pwrite(file.fileno(), memory, 0)

        page.generation = Generation(os.getpid(), file.fileno(), placement=0, failures=0, losses=0)
        pacing = Pacing(page, History(), mtbf_s=20_000)
        assert pacing.interval().total_seconds() == 400
        for step in range(1, 6):
            commit(step, step)
        pacing.write_begins(4)
        now = time.time()
        pacing.write_ended(lambda _: commit(round(now) + 100, round(now) + 100.5))
    assert pacing.interval().total_seconds() == pytest.approx(200)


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


def test_milestones_are_written_and_retained_until_they_are_released(tmp_path, launch):
    assert launch(run := tmp_path / "run", 20, 30, 40, keep=1, every=20, keep_every="30") == [30, 40]
    assert launch(run, 50, 60, 70) == [30, 60, 70]
    assert (main(["prune", str(run), "--keep-last", "1"]), list(committed_steps(run))) == (0, [30, 60, 70])
    assert launch(run, 80, keep_every="0") == [80]


def test_the_checkpoints_of_two_jobs_are_equal_if_their_states_are(tmp_path, launch):
    launch(tmp_path / "a", 10, job="a")
    launch(tmp_path / "b", 10, 20, job="b")
    assert [main(["diff", str(tmp_path / "a"), str(tmp_path / "b" / name_of(step))]) for step in (10, 20)] == [0, 1]


def test_a_milestone_is_the_first_checkpoint_of_its_interval_whatever_else_is_pruned():
    times_s = {7: 3000.0, 1030: 3700.0, 1500: 7100.0, 1700: None, 3001: 7300.0}
    for every, expected in ((1000, {1030, 3001}), (timedelta(hours=1), {1030, 1700, 3001})):
        assert milestones(times_s, every) == milestones({step: times_s[step] for step in expected}, every) == expected


def test_a_requested_checkpoint_is_of_a_later_step_and_is_never_pruned(fake_manager, page, tmp_path, launch, capsys):
    fill(fake_manager, 0, 3)
    saver = Run(fake_manager, page, run := tmp_path / "run", every=100)
    saver.saver.claim = claim = Claim(run, "a", "job", lambda reason: None)
    claim.check()
    with ThreadPoolExecutor() as pool:
        command = pool.submit(save.main, [str(run), "--json", "--timeout", "120"])
        saver.await_(lambda: claim._renew() or page.due == 4)
        fill(fake_manager, 1, 5)
        assert command.result() == 0
    assert json.loads(capsys.readouterr().out) == {"step": 5, "path": str(run / name_of(5))}
    assert (saver.end(), list(run.glob(".holdfast-request*"))) == (["checkpoint_written 5"], [])
    claim.release()
    assert launch(run, 10, 20, keep=1) == [5, 20]
    assert (verify(run / name_of(5)), main(["diff", *[str(run / name_of(5))] * 2])) == ([], 0)
