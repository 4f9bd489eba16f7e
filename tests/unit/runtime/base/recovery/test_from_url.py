"""What a rank offers for a recovery when the job's checkpoints are in object storage."""

from pathlib import Path
from typing import Any

import pytest

from holdfast.ckpt.remote import retry
from holdfast.ckpt.remote.location import Location
from holdfast.ckpt.universal.retention import write_latest
from holdfast.proto.errors import SnapshotCorrupt
from holdfast.proto.messages.rank import Form, Participant, Source
from holdfast.runtime.base.rank.config import Identity
from holdfast.runtime.base.recovery.disk import Checkpoints

from support import object_store, saver, saver_hosts
from support.object_store import Moto
from support.saver import Run, fill
from support.saver_hosts import await_
from support.threaded_job import FakeSession

s3, fake_manager, page, team, runs = object_store.s3, saver.fake_manager, saver.page, saver_hosts.team, saver_hosts.runs


def new_rank(folder: Location, page_file: Path, resume: str = "", trainer: int = 1) -> Checkpoints:
    """The checkpoints as a rank sees them that its agent has just restarted."""
    saving: dict[str, Any] = {"saver": str(page_file), "checkpoints": str(folder), "resume": resume}
    session: Any = FakeSession(Identity(0, 0, 2, 1, "j", "", "agent", "", "", snapshots=True, **saving))
    session.trainer, session.generation = trainer, 2
    owner: Any = None
    return Checkpoints(owner, session, owner)


def from_disk(step: int) -> Form:
    return Form(2, (Participant(0, 1, 0, Source("disk")),), step)


def test_a_new_rank_learns_the_checkpoints_from_the_saver_without_a_request(
    s3: Moto, fake_manager: Any, page: Any, tmp_path: Path
) -> None:
    folder = s3.root / "run"
    run = Run(fake_manager, page, folder)
    fill(fake_manager, 0, 10)
    run.await_(lambda: run.news)
    assert run.end() == ["checkpoint_written 10"]
    s3.requests.clear()
    assert new_rank(folder, tmp_path / "page", resume=f"5:{s3.root}/other/step-00000005").steps() == [5, 10]
    assert s3.requests == []
    assert new_rank(folder, tmp_path / "page", trainer=2).steps() == [], "the page is about another trainer"
    assert new_rank(folder, tmp_path / "no page").steps() == [10], "without the saver's answer, it asks the store"


def test_a_host_that_missed_a_checkpoint_still_tells_its_ranks_about_it(
    s3: Moto, team: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = s3.root / "run"
    (spare,) = team(None, world=2, folder=folder)
    for step in (10, 20):
        for name in ("MANIFEST.json", "COMMIT"):
            (folder / f"step-{step:08}/{name}").write_bytes(b"")
        write_latest(folder, f"step-{step:08}")
        await_(lambda step=step: step in spare.page.checkpoints(1))
    monkeypatch.setattr(retry, "TRIES", 1)
    s3.intercept = lambda _: (500, "InternalError")
    assert new_rank(folder, tmp_path / "pages/host0").steps() == [10, 20]
    s3.intercept = lambda _: None


def test_a_checkpoint_is_offered_again_after_a_short_outage_but_not_after_damage(
    s3: Moto, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retry, "TRIES", 1)
    folder = s3.root / "run"
    for path in ("step-00000010/COMMIT", "step-00000010/MANIFEST.json"):
        (folder / path).write_bytes(b"damaged")

    def offered_after_failure(rank: Checkpoints, *, outage: bool) -> list[int]:
        s3.intercept = lambda _: (500, "InternalError") if outage else None
        with pytest.raises(SnapshotCorrupt):
            rank.restore(from_disk(10))
        s3.intercept = lambda _: None
        return rank.steps()

    rank = new_rank(folder, tmp_path / "no page")
    assert [offered_after_failure(rank, outage=True) for _ in range(3)] == [[10], [10], []]
    assert offered_after_failure(new_rank(folder, tmp_path / "no page"), outage=False) == []
