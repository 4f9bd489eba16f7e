"""The agent's daemons when the object store of --checkpoint-dir is slow or down."""

import contextlib
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from holdfast.ckpt.remote import retry
from holdfast.ckpt.saver.damaged import set_aside
from holdfast.ckpt.saver.shared_page import SaverPage
from holdfast.launcher.agent.host_daemons import HostDaemons
from holdfast.launcher.agent.host_spec import Site
from holdfast.launcher.agent.services.checkpoint_options import Saving
from holdfast.launcher.agent.services.process import Child
from holdfast.launcher.options import JobOptions
from holdfast.proto.errors import TransientError

from support import object_store
from support.object_store import Moto

s3 = object_store.s3


@pytest.fixture
def daemons(s3: Moto) -> Iterator[HostDaemons]:
    """Those of the first of two hosts."""
    site = Site(index=0, hosts=2, world_size=2, capacity=1, address="127.0.0.1", python=True)
    made = HostDaemons(
        "j", "t", site, JobOptions(), Saving(folder=s3.root / "run"), label="a", events=None, max_ranks=2
    )
    yield made
    made.remove_directory()


def test_the_agent_does_not_wait_for_the_store_between_starting_the_snapshot_manager_and_leasing_it(
    s3: Moto, daemons: HostDaemons, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A manager without a lease soon exits, and removes the host's temporary directory."""
    order: list[Any] = []
    monkeypatch.setattr(Child, "start", lambda child: order.append(child))
    monkeypatch.setattr(Child, "await_up", lambda child: None)
    s3.intercept = lambda request: order.append(request.method)
    daemons.start_others([], print)
    started = order.index(daemons.manager.child)
    assert "PUT" in order[:started]
    assert all(isinstance(one, Child) for one in order[started:])


def test_a_job_that_ends_during_an_outage_still_knows_its_newest_checkpoint(
    s3: Moto, daemons: HostDaemons, monkeypatch: pytest.MonkeyPatch
) -> None:
    saver = daemons.make_saver(daemons.saving)
    with contextlib.closing(SaverPage(saver.page)) as page:
        page.add_checkpoints(1, [10, 20])
    monkeypatch.setattr(retry, "TRIES", 1)
    s3.intercept = lambda _: (500, "InternalError")
    found = saver.on_disk(trained=20)
    assert (found.step, found.missing) == (20, "")


def test_the_first_save_that_outlasts_the_grace_period_is_reported(
    daemons: HostDaemons, capsys: pytest.CaptureFixture[str]
) -> None:
    saver = daemons.make_saver(replace(daemons.saving, is_grace_given=True))
    for step, seconds in enumerate((19.0, 70.0, 71.0)):
        saver.on_news({"event": "checkpoint_written", "step": step, "path": "run", "seconds": seconds})
    (line,) = capsys.readouterr().err.splitlines()
    assert "saving step 1 took 70.0 s, longer than --checkpoint-grace (20 s)" in line


def test_an_outage_at_the_start_asks_for_a_requeue(s3: Moto, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retry, "TRIES", 1)
    s3.intercept = lambda _: (500, "InternalError")
    with pytest.raises(TransientError) as caught:
        Saving(folder=s3.root / "run", asked="latest").refreshed()
    assert caught.value.exit_code == 75


def test_a_damaged_checkpoint_in_a_bucket_is_kept_under_another_name(s3: Moto) -> None:
    path = s3.root / "run/step-00000020"
    files = {"COMMIT": b"c", "MANIFEST.json": b"m", "weights/a.safetensors": b"weights", "empty": b""}
    for name, data in files.items():
        (path / name).write_bytes(data)
    kept = set_aside(path)
    assert {name: (kept / name).read_bytes() for name in kept.files()} == files
    assert (kept.name, path.files()) == ("damaged-step-00000020", {})
