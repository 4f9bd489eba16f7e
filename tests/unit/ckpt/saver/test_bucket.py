"""Savers that write to an S3 server, with and without compression."""

import os
import threading
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from holdfast.ckpt.remote import retry
from holdfast.ckpt.remote.store import PART_BYTES
from holdfast.ckpt.saver.service import metric_of
from holdfast.ckpt.saver.step_selection import committed_steps
from holdfast.ckpt.saver.store import store_at
from holdfast.ckpt.universal.errors import ObjectStoreError
from holdfast.ckpt.universal.open import open_checkpoint
from holdfast.ckpt.universal.read import Reader
from holdfast.ckpt.universal.retention import read_latest
from holdfast.ckpt.universal.tools.verify import verify
from holdfast.ckpt.universal.write import upload
from holdfast.ckpt.universal.write.object_commit import commit, new_id
from holdfast.ckpt.universal.write.save import Part
from holdfast.ckpt.universal.write.writer import Details
from holdfast.proto.ids import NO_STEP

from support import object_store
from support.object_store import Moto, download
from support.saver import Run, fill
from support.saver_hosts import await_, check, keep

s3 = object_store.s3


@pytest.mark.parametrize(
    ("remote", "archive"), [(True, False), pytest.param(True, True, marks=pytest.mark.long), (False, True)]
)
def test_the_checkpoint_of_several_hosts_is_an_ordinary_one_in_a_local_folder(
    s3: Moto, team: Any, runs: Path, tmp_path: Path, remote: bool, archive: bool
) -> None:
    folder = s3.root / "run" if remote else runs
    (tmp_path / "files/templates").mkdir(parents=True)
    (tmp_path / "files/templates/tools.jinja").write_text("a template")
    hosts = team(None, None, folder=folder, archive=archive, companions=tmp_path / "files")
    keep(hosts, 0, 10)
    await_(lambda: hosts[0].news)
    assert [host.end() for host in hosts] == [["checkpoint_written 10"], []]
    assert [host.page.checkpoints(1) for host in hosts] == [{10}] * 2
    path = read_latest(folder)
    local = download(s3.root / "run/step-00000010", tmp_path / "copy") if remote else path
    for place in (path, local):
        check(place, 10, ["0.w", "1.w"])
        with Reader(open_checkpoint(place)) as reader:
            assert bytes(reader.opaque("templates/tools.jinja")) == b"a template"
    found = open_checkpoint(path)
    assert {slab.codec for one in found.states.values() for slab in one.slabs} == {"zstd-planes" if archive else "raw"}
    assert ("weights/model.safetensors.index.json" in found.files) != archive
    if remote:
        assert set((s3.root / "run/step-00000010").files()) == {*found.files, "MANIFEST.json", "COMMIT"}
        puts = [one.path for one in s3.requests if one.method == "PUT" and "/step-00000010/" in one.path]
        assert puts[-1].endswith("/COMMIT")


def test_during_an_outage_the_leader_reports_the_due_step_and_makes_no_rank_retain_it(
    s3: Moto, team: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retry, "TRIES", 1)
    (host,) = hosts = team(None, folder=s3.root / "run")
    s3.intercept = lambda _: (500, "InternalError")
    keep(hosts, 0, 10)
    await_(lambda: host.news)
    due, seen = set(), len(s3.requests)
    await_(lambda: due.add(host.page.due) or len(s3.requests) > seen + 2)
    assert due == {NO_STEP}
    s3.intercept = lambda _: None
    await_(lambda: host.page.due == 20)
    keep(hosts, 1, 20)
    await_(lambda: len(host.news) == 2)
    assert host.end() == ["checkpoint_failed 10", "checkpoint_written 20"]


@pytest.mark.parametrize("archive", [False, True])
def test_tensors_of_any_size_are_uploaded_from_ranges_that_cut_their_chunks(
    s3: Moto, monkeypatch: pytest.MonkeyPatch, archive: bool
) -> None:
    monkeypatch.setattr(upload, "COMPRESSED_FILE_BYTES_MAX", 1 << 20)
    values = {
        "big": np.arange(400_001, dtype=np.float32),
        "empty": np.zeros(0, np.float32),
        "one": np.ones(1, np.float32),
    }
    values["also_empty"] = values["empty"]
    parts = [
        Part(name, "weight", "F32", value.shape, low, high, value[low:high].tobytes())
        for name, value in values.items()
        for low, high in ([(0, 7), (5, 100_000), (100_000, 400_001)] if name == "big" else [(0, value.size)])
    ]
    payload = upload.upload_payload(s3.root / "a", parts, checkpoint_id=new_id(), archive=archive)
    written = commit(payload, Details(), archive=archive)
    assert verify(s3.root / "a") == []
    assert (sum(facts.nbytes for facts in written.files.values()) < values["big"].nbytes / 2) == archive
    with Reader(open_checkpoint(s3.root / "a")) as reader:
        assert all(bytes(reader.read(name, "weight")) == value.tobytes() for name, value in values.items())
        assert bytes(reader.read("big", "weight", (99_990, 100_010))) == values["big"][99_990:100_010].tobytes()


def test_an_outage_costs_one_checkpoint_and_retention_removes_what_it_left(
    s3: Moto, fake_manager: Any, page: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retry, "TRIES", 1)
    folder = s3.root / "run"
    run, known = Run(fake_manager, page, folder, keep=1), store_at(folder).steps
    fill(fake_manager, 0, 10)
    run.await_(lambda: run.news and page.due == 20)
    assert list(known()) == [10]

    s3.intercept = lambda request: (503, "SlowDown") if "partNumber" in request.query else None
    for step in (15, 90):
        with pytest.raises(retry.UnavailableError):
            (folder / f"step-{step:08}/big").upload([bytes(PART_BYTES + 1)], PART_BYTES + 1)
    (folder / "step-00000005/notes.txt").write_bytes(b"not a saver's")
    due_in_outage = []
    uploading = threading.Event()

    def outage(request: Any) -> tuple[int, str] | None:
        if uploading.is_set():
            due_in_outage.append(page.due)
        if request.path.endswith(".safetensors"):
            uploading.set()
            return None
        return (503, "SlowDown") if uploading.is_set() else None

    s3.intercept = outage
    fill(fake_manager, 1, 20)
    run.await_(lambda: len(run.news) == 2 and page.due == 30)
    assert set(due_in_outage) == {NO_STEP}, "ranks retain no snapshot while the saver waits for the store"
    assert run.news[1]["storage"]
    assert list(known()) == [10]
    with pytest.raises(ObjectStoreError):
        metric_of(folder / "step-00000010")

    s3.intercept = lambda _: None
    assert (folder / "step-00000020").files()
    s3.requests.clear()
    fill(fake_manager, 0, 30)
    run.await_(lambda: len(run.news) == 3)
    assert run.end() == ["checkpoint_written 10", "checkpoint_failed 20", "checkpoint_written 30"]
    assert list(committed_steps(folder)) == [30]
    assert {path.partition("/")[0] for path in folder.files()} == {
        ".holdfast-experiment.json",
        "latest",
        "step-00000005",
        "step-00000030",
    }
    assert [os.path.dirname(path) for path, _ in folder.uploads()] == ["step-00000090"], "it may be under way"
    deleted = [one.path for one in s3.requests if one.method == "DELETE" and "/step-00000010/" in one.path]
    assert deleted[0].endswith("/COMMIT")


def test_retention_leaves_alone_the_checkpoints_of_other_prefixes(s3: Moto) -> None:
    """Such as a smaller copy that `holdfast ckpt prune` wrote into a checkpoint that is retained."""
    parts = [Part("w", "weight", "F32", (1,), 0, 1, bytes(4))]
    names = ["run/step-00000010", "run/step-00000010/small", "run/step-00000005/small", "run-2/step-00000005"]
    for name in names:
        commit(upload.upload_payload(s3.root / name, parts, checkpoint_id=new_id()), Details())
    upload.upload_payload(s3.root / "run-2/step-00000007", parts, checkpoint_id=new_id())
    before = set(s3.root.files())
    upload.upload_payload(s3.root / names[0], parts, checkpoint_id=new_id())
    store_at(s3.root / "run").remove_abandoned(10)
    assert set(s3.root.files()) == before
