"""A disk that fits only the retained checkpoints still gets new ones, and always holds at least one."""

import errno
import os
from pathlib import Path
from typing import Any

import pytest

from holdfast.ckpt.saver.disk_space import plan_early_prune
from holdfast.ckpt.saver.shared_page import SaverPage
from holdfast.ckpt.saver.step_selection import committed_steps
from holdfast.ckpt.universal.disk import Disk
from holdfast.ckpt.universal.retention import Candidate, plan_prune, read_latest

from support.fake_manager import FakeManager
from support.saver import Run, fill
from support.saver_hosts import await_, check, keep


class Quota(Disk):
    """Refuses payload while the folder holds `room` checkpoints. Free space does not show it."""

    def __init__(self, folder: Path, room: int) -> None:
        self.folder, self.room = folder, room
        self.left_after_removal: list[int] = []
        self.refused = 0

    def allocate(self, fd: int, nbytes: int) -> None:
        if len(committed_steps(self.folder)) >= self.room:
            self.refused += 1
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
        super().allocate(fd, nbytes)

    def remove_tree(self, path: Path) -> None:
        super().remove_tree(path)
        self.left_after_removal.append(len(committed_steps(self.folder)))


def train(run: Run, on: FakeManager, steps: range) -> None:
    for number, step in enumerate(steps):
        fill(on, number % 2, step)
        run.await_(lambda step=step: run.page.due == step + 10)


@pytest.mark.parametrize("room", [2, 3])
def test_every_due_step_is_written(room: int, fake_manager: FakeManager, page: SaverPage, tmp_path: Path) -> None:
    disk = Quota(tmp_path / "runs", room)
    run = Run(fake_manager, page, disk.folder, disk, keep=room)
    train(run, fake_manager, range(10, 60, 10))
    fill(fake_manager, 1, 53)
    assert run.end() == [f"checkpoint_written {step}" for step in (10, 20, 30, 40, 50, 53)]
    assert list(committed_steps(disk.folder)) == [40, 50, 53][-room:]
    assert min(disk.left_after_removal) == room - 1
    assert disk.refused == 1, "later writes make room first"


@pytest.mark.parametrize(("free", "refused"), [(1000, 0), (1 << 30, 1)])
def test_room_is_made_before_the_write_if_free_space_shows_the_need(
    free: int,
    refused: int,
    fake_manager: FakeManager,
    page: SaverPage,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("holdfast.ckpt.saver.disk_space.free_bytes", lambda path: free)
    disk = Quota(tmp_path / "runs", 2)
    run = Run(fake_manager, page, disk.folder, disk, keep=2)
    train(run, fake_manager, range(10, 40, 10))
    run.end()
    assert (list(committed_steps(disk.folder)), disk.refused) == ([20, 30], refused)


def test_the_only_checkpoint_stays(fake_manager: FakeManager, page: SaverPage, tmp_path: Path) -> None:
    disk = Quota(tmp_path / "runs", 1)
    run = Run(fake_manager, page, disk.folder, disk, keep=1)
    train(run, fake_manager, range(10, 30, 10))
    assert run.end()[:2] == ["checkpoint_written 10", "checkpoint_failed 20"]
    assert "the disk must hold two" in run.news[1]["reason"]
    assert (read_latest(disk.folder).name, run.saved, page.failed) == ("step-00000010", [False], True)


def test_a_disk_that_others_fill_costs_one_old_checkpoint(
    fake_manager: FakeManager, page: SaverPage, tmp_path: Path
) -> None:
    disk = Quota(tmp_path / "runs", 9)
    run = Run(fake_manager, page, disk.folder, disk, keep=3)
    train(run, fake_manager, range(10, 50, 10))
    disk.room = 0
    train(run, fake_manager, range(50, 90, 10))
    run.end()
    assert list(committed_steps(disk.folder)) == [30, 40]


@pytest.mark.parametrize("known", [False, True], ids=["found by the saver", "found by the manager"])
def test_saving_an_older_step_instead_of_a_damaged_last_one_is_not_reported_as_success(
    known: bool,
    fake_manager: FakeManager,
    page: SaverPage,
    tmp_path: Path,
) -> None:
    fill(fake_manager, 0, 6)
    fill(fake_manager, 1, 7)
    fake_manager.buffer(1, 1).buffer.memory[4096 + 3] ^= 1
    if known:
        fake_manager.buffer(1, 1).buffer.condemn(fake_manager.list()[-1].fill)
    run = Run(fake_manager, page, tmp_path / "runs")
    assert (run.end()[-1], run.saved) == ("checkpoint_written 6", [False])


@pytest.mark.parametrize("at_the_end", [False, True])
def test_several_hosts_make_room_when_one_of_them_meets_the_quota(at_the_end: bool, team: Any, runs: Path) -> None:
    hosts = team(None, Quota(runs, 3))
    for number, step in enumerate((10, 20, 30)):
        keep(hosts, number % 2, step)
        await_(lambda step=step: hosts[0].page.due == step + 10)
    last = 34 if at_the_end else 40
    keep(hosts, 1, last)
    await_(lambda: at_the_end or hosts[0].page.due == 50)
    for host in hosts:
        host.saver.stop()
    told = [line for host in hosts for line in host.ended()]
    assert told == [f"checkpoint_written {step}" for step in (10, 20, 30, last)]
    assert list(committed_steps(runs)) == [20, 30, last]
    check(read_latest(runs), last, ["0.w", "1.w"])


@pytest.mark.parametrize("metric", [None, 0.0, 9.0])
@pytest.mark.parametrize(("last", "best"), [(1, 0), (2, 0), (1, 1), (2, 1), (3, 2)])
def test_nothing_is_pruned_early_that_would_have_stayed(last: int, best: int, metric: float | None) -> None:
    found = [Candidate(f"s{step}", step, loss) for step, loss in enumerate([3.0, 1.0, None, 2.0, 4.0])]
    early = set(plan_early_prune(found, keep_last=last, keep_best=best))
    assert "s4" not in early
    assert early <= set(plan_prune([*found, Candidate("s5", 5, metric)], keep_last=last, keep_best=best))
