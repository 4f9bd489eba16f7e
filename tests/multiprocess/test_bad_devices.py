"""Whole CPU jobs in which a device keeps failing, or in which a bug looks like that."""

import contextlib
import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from support import jobs
from support.jobs import DEADLINE_S
from support.loopback import LoopbackJob
from support.waiting import wait_for

SCRIPT = Path(jobs.__file__).parent / "scripts" / "failing_device.py"
FAULT = "rank=1,step=4,at=commit,kind=device"


@pytest.fixture(scope="module")
def unbroken(tmp_path_factory: pytest.TempPathFactory) -> dict[str, torch.Tensor]:
    return jobs.reference(tmp_path_factory.mktemp("unbroken"), SCRIPT, "trainer").state()


def named(ended: jobs.Ended, kind: str) -> list[dict[str, object]]:
    return [event for event in ended.events if event["event"] == kind]


def await_line(job: LoopbackJob, host: int, text: str) -> None:
    wait_for(lambda: text in job.output(host), DEADLINE_S, job.output)


@contextlib.contextmanager
def with_a_spare(folder: Path, options: tuple[str, ...], *arguments: str) -> Iterator[LoopbackJob]:
    """Two hosts with one rank each, which train on once a third has joined."""
    program = (*options, str(SCRIPT), *arguments, "--out", str(folder / "out"), "--until", str(folder / "go"))
    with LoopbackJob(folder, 2) as job:
        job.start(0, *program)
        job.start(1, *program)
        job.start(2, "--spare", "--node-rank", "1", *program)
        await_line(job, 2, "ready to take ranks")
        (folder / "go").touch()
        yield job


@pytest.mark.parametrize("api", ["trainer", pytest.param("protect", marks=pytest.mark.long)])
def test_a_rank_whose_device_keeps_failing_moves_to_a_spare_and_no_step_is_lost(
    tmp_path: Path, unbroken: dict[str, torch.Tensor], api: str
) -> None:
    if api == "protect":
        unbroken = jobs.job(tmp_path / "unbroken", 2, SCRIPT, api, "--out", "out").state()
    with with_a_spare(tmp_path, ("--faults", FAULT), api) as job:
        assert job.wait([0, 1, 2], DEADLINE_S) == [0, 0, 0], job.output()
    assert [(one["host"], one["device"], one["rank"]) for one in job.events("device_excluded")] == [(1, "place:0", 1)]
    assert [(one["rank"], one["host"]) for one in job.events("rank_moved")] == [(1, 2)]
    recomputed = api == "protect"  # it repeats one step to verify the recovery
    assert 3 - recomputed <= job.events("formed")[-1]["resume_step"] <= 3, job.output()
    torch.testing.assert_close(jobs.Ended(0, "", "", [], tmp_path).state(), unbroken, rtol=0, atol=0)


@pytest.mark.long
def test_a_stage_whose_device_fails_two_audits_moves_to_a_spare(
    tmp_path: Path, unbroken: dict[str, torch.Tensor]
) -> None:
    with with_a_spare(tmp_path, ("--audit-every", "1"), "trainer", "--bursts") as job:
        assert job.wait([0, 1, 2], DEADLINE_S) == [0, 0, 0], job.output()
    assert [(one["cause"], one["rank"]) for one in job.events("step_redone")] == [("transient", 1), ("device", 1)]
    assert [(one["host"], one["rank"]) for one in job.events("device_excluded")] == [(1, 1)]
    torch.testing.assert_close(jobs.Ended(0, "", "", [], tmp_path).state(), unbroken, rtol=0, atol=0)


@pytest.mark.long
@pytest.mark.parametrize("api", ["trainer", pytest.param("protect", marks=pytest.mark.long)])
def test_an_error_that_follows_the_rank_to_a_spare_ends_the_job_with_one_traceback(tmp_path: Path, api: str) -> None:
    with with_a_spare(tmp_path, (), api, "--bug", "1") as job:
        assert job.wait([0, 1, 2], DEADLINE_S) == [1, 1, 1], job.output()
    assert job.output().count("Traceback") == 1, job.output()
    assert "the cause is not a device" in job.output(0)
    assert [one["host"] for one in job.events("rank_started") if one["rank"] == 1][-2:] == [1, 2]
    assert not job.events("device_excluded")
    assert not list(tmp_path.rglob("bad-devices/*"))


def test_an_elastic_job_shrinks_if_the_health_check_fails_and_the_next_run_remembers(
    tmp_path: Path, unbroken: dict[str, torch.Tensor]
) -> None:
    check = 'echo "rank $HOLDFAST_CHECK_RANK on $HOLDFAST_CHECK_DEVICE is too hot"; exit 3'
    options = ("--min-ranks", "1", "--log-dir", "run", "--health-check", check)
    first = jobs.job(tmp_path, 2, SCRIPT, "trainer", "--out", "out", "--bug", "1", options=options)
    assert first.code == 0, first.err
    assert "--health-check failed (exit 3: rank 1 on place:1 is too hot)" in first.err
    assert [(len(one["members"]), one["resume_step"]) for one in named(first, "formed")][-1] == (1, 2)
    torch.testing.assert_close(first.state(), unbroken, rtol=0, atol=0)
    (record,) = (tmp_path / "run" / "bad-devices").iterdir()
    assert json.loads(record.read_text())["device"] == "place:1"

    again = jobs.job(tmp_path, 2, SCRIPT, "trainer", "--out", "out2", options=options)
    assert again.code == 0, again.err
    assert "device place:1 was excluded by an earlier run" in again.err
    assert len(named(again, "formed")[-1]["members"]) == 1


@pytest.mark.long
def test_a_bug_on_every_rank_does_not_use_up_the_devices_of_an_elastic_job(tmp_path: Path) -> None:
    arguments = ("trainer", "--out", "out", "--stages", "1", "--bug", "0", "1", "2", "3")
    ended = jobs.job(tmp_path, 4, SCRIPT, *arguments, options=("--min-ranks", "1"))
    assert ended.code == 1, ended.err
    assert ended.err.count("Traceback") == 1, ended.err
    assert (len(named(ended, "device_suspected")), named(ended, "device_excluded")) == (1, [])


@pytest.mark.long
def test_a_job_with_no_other_place_saves_its_state_and_blames_the_device(tmp_path: Path) -> None:
    options = ("--log-dir", "run", "--checkpoint-dir", "saved", "--resume", "latest")
    ended = jobs.job(tmp_path, 2, SCRIPT, "trainer", "--out", "out", faults=[FAULT], options=options)
    assert ended.code == 75, ended.err
    assert "rank 1 has no healthy device left: device place:1 of host" in ended.errors[0]
    assert (tmp_path / "saved" / "step-00000003" / "COMMIT").exists(), ended.err
    again = jobs.job(tmp_path, 2, SCRIPT, "trainer", "--out", "out", options=options)
    assert again.code == 1, f"requeuing it on this host would never end\n{again.err}"


def test_a_bug_in_a_protected_script_with_no_other_place_ends_the_job_with_one_traceback(tmp_path: Path) -> None:
    ended = jobs.job(tmp_path, 2, SCRIPT, "protect", "--out", "out", "--bug", "1")
    assert (ended.code, ended.err.count("Traceback")) == (1, 1), ended.err
    assert "rank 1 raised the same error again" in ended.errors[0]


@pytest.mark.long
def test_status_shows_an_excluded_device_and_drain_undo_clears_it(tmp_path: Path) -> None:
    (tmp_path / "host1").mkdir()
    (tmp_path / "host1" / "hot").touch()
    program = ("--lost-host", "wait", "--health-check", "false", str(SCRIPT), "trainer", "--out", str(tmp_path / "out"))

    def holdfast(*arguments: str) -> str:
        ended = jobs.execute(tmp_path / "host0", [sys.executable, "-m", "holdfast.launcher.cli", *arguments])
        assert ended.code == 0, ended.err
        return ended.out

    with LoopbackJob(tmp_path, 2) as job:
        job.start(0, *program)
        job.start(1, *program)
        await_line(job, 1, "waiting for a host with a healthy device")
        (row,) = json.loads(holdfast("status", "--json"))["bad_devices"]
        assert f"excluded: device {row['name']}/place:0: rank 1 failed" in holdfast("status")
        assert len(list(tmp_path.rglob("bad-devices/*"))) == 1
        (tmp_path / "host1" / "hot").unlink()
        assert "is available again" in holdfast("drain", f"{row['name']}/place:0", "--undo")
        assert job.wait([0, 1], DEADLINE_S) == [0, 0], job.output()
    assert not list(tmp_path.rglob("bad-devices/*"))
