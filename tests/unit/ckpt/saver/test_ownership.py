"""A checkpoint folder belongs to one live job, and a dead job's claim needs no cleaning."""

import json
import shutil
import subprocess
import sys
import threading
from dataclasses import asdict
from pathlib import Path

import pytest

from holdfast.ckpt.saver import ownership
from holdfast.ckpt.saver.ownership import Claim, Claimant, await_free
from holdfast.ckpt.universal.errors import StorageError
from holdfast.proto.errors import ConfigError

from support.object_store import s3  # noqa: F401
from support.waiting import wait_for


@pytest.fixture(params=["disk", pytest.param("bucket", marks=pytest.mark.job)])
def folder(request, tmp_path):
    return tmp_path if request.param == "disk" else request.getfixturevalue("s3").root / "job"


@pytest.fixture
def claims(folder, monkeypatch):
    monkeypatch.setattr(ownership, "RENEW_S", 0.02)
    monkeypatch.setattr(ownership, "POLL_S", 0.02)
    made = []

    def claim(launch, *, renews=True):
        made.append(Claim(folder, launch, f"job-{launch}", lambda reason: None))
        made[-1].check()
        if renews:
            made[-1].hold()
        return made[-1]

    yield claim
    for one in made:
        one.release()


@pytest.fixture
def other_machine(monkeypatch):
    monkeypatch.setattr(Claimant, "is_running", lambda self: None)


def names(folder):
    return [path.name for path in folder.iterdir()]


@pytest.mark.parametrize("machine", ["same", "other"])
def test_a_second_job_is_refused_with_the_name_of_the_first(folder, claims, machine, request):
    if machine == "other":
        request.getfixturevalue("other_machine")
    first = claims("a")
    with pytest.raises(ConfigError, match=r"--checkpoint-dir .* is in use by job job-a on "):
        await_free(folder, "b", "--checkpoint-dir")
    await_free(folder, "a", "another host of the first job")
    first.release()
    assert names(folder) == []
    await_free(folder, "b", "--checkpoint-dir")


@pytest.mark.parametrize("folder", ["disk"], indirect=True)
def test_a_claim_holds_for_another_name_of_its_folder_but_not_for_a_copy(folder, claims, tmp_path_factory):
    first = claims("a")
    elsewhere = tmp_path_factory.mktemp("elsewhere")
    (elsewhere / "link").symlink_to(folder)
    shutil.copytree(folder, elsewhere / "mount", copy_function=lambda old, new: Path(new).hardlink_to(old))
    for name in ("link", "mount"):
        with pytest.raises(ConfigError, match="is in use"):
            await_free(elsewhere / name, "b", "--checkpoint-dir")
    await_free(shutil.copytree(folder, elsewhere / "copy"), "b", "--checkpoint-dir")
    assert (names(elsewhere / "copy"), len(names(folder)), first.lost) == ([], 1, "")


def test_the_claim_of_a_process_that_has_exited_is_removed_without_a_wait(folder):
    with subprocess.Popen([sys.executable, "-S", "-c", ""]) as process:
        pass
    holder = Claimant(job="dead", host="here", machine=ownership._machine(), pid=process.pid, born="1", since=0.0)
    (folder / ".owner-a-1").write_bytes(json.dumps(asdict(holder)).encode())
    assert not await_free(folder, "b", "--checkpoint-dir")
    assert names(folder) == []


@pytest.mark.parametrize("successor", ["runs", "has finished"])
def test_a_silent_job_loses_its_folder_and_writes_no_more(folder, claims, other_machine, monkeypatch, successor):
    monkeypatch.setattr(ownership, "STALE_S", 0.1)
    suspended = claims("a", renews=False)
    (folder / ".owner-torn-1").write_bytes(b"{")
    assert await_free(folder, "b", "--checkpoint-dir")
    assert names(folder) == []
    if successor == "runs":
        claims("b")
    with pytest.raises(StorageError, match="job-b" if successor == "runs" else "was taken by another job"):
        suspended.check()


def test_what_only_has_the_name_of_a_claim_is_left_alone_and_delays_no_job(tmp_path):
    (tmp_path / ".owner-a-1").mkdir()
    (tmp_path / ".owner-a-2").symlink_to("nowhere")
    (tmp_path / ".owner-a-3").write_text("mine")
    (tmp_path / ".owner-notes").touch()
    with (tmp_path / ".owner-a-4").open("wb") as file:
        file.truncate(1 << 40)
    assert not await_free(tmp_path, "b", "--checkpoint-dir")
    assert len(names(tmp_path)) == 5


@pytest.mark.parametrize("damage", [{"pid": "1"}, {"pid": 1 << 70}, {"since": 1e99}, {"folder": 1}, {"beat": None}])
def test_a_damaged_claim_names_no_holder(damage):
    fields = asdict(Claimant(job="a", host="h", machine="m", pid=1, born="1", since=1.0))
    assert Claimant.decode(json.dumps(fields).encode())
    assert Claimant.decode(json.dumps(fields | damage).encode()) is None
    assert Claimant.decode(b'{"job": ' + b"[" * 10_000) is None


def test_a_job_waits_for_the_last_checkpoint_of_the_one_before(folder, claims):
    first = claims("a")
    first.announce_end()
    threading.Timer(0.2, first.release).start()
    await_free(folder, "b", "--checkpoint-dir")
    assert names(folder) == []


def test_of_two_jobs_that_start_at_once_the_earlier_keeps_the_folder(folder, claims):
    first = claims("a")
    with pytest.raises(StorageError, match="is in use by job job-a"):
        claims("b")
    first.check()
    assert [name.split("-")[1] for name in names(folder)] == ["a"]


def test_a_claim_that_a_cleaner_has_removed_comes_back(folder, claims):
    claim = claims("a")
    (name,) = names(folder)
    (folder / name).unlink()
    wait_for(lambda: names(folder) == [name], 60)
    claim.check()
