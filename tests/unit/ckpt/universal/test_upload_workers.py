"""Uploads through worker processes."""

import contextlib
import os
import signal
import socket

import pytest

from holdfast.ckpt.remote.location import Location
from holdfast.ckpt.remote.store import PART_BYTES
from holdfast.ckpt.universal.write import upload
from holdfast.ckpt.universal.write.save import Part
from holdfast.ckpt.universal.write.upload_workers import UploadWorkers, worker_count

from support import object_store

s3 = object_store.s3


@pytest.mark.parametrize(
    ("gib", "free_gib", "cores", "count"), [(100, 500, 96, 16), (100, 3, 96, 3), (100, 500, 8, 4), (1, 500, 96, 0)]
)
def test_the_data_the_memory_and_the_cores_limit_the_workers(gib, free_gib, cores, count):
    assert worker_count(gib << 30, free_gib << 30, cores) == count


@pytest.mark.job
def test_workers_upload_the_same_objects(s3, monkeypatch):
    parts = [Part("w", state, "U8", (999,), 0, 999, os.urandom(999)) for state in ("weight", "exp_avg", "exp_avg_sq")]

    def objects(place):
        files = upload.upload_payload(place, parts, checkpoint_id="0" * 32).files
        return {name: (facts, (place / name).read_bytes()) for name, facts in files.items()}

    expected = objects(s3.root / "direct")
    monkeypatch.setattr(upload, "worker_count", lambda *_: 2)
    monkeypatch.delattr(Location, "upload")
    assert objects(s3.root / "workers") == expected


@pytest.mark.job
def test_a_worker_ignores_a_stop_signal_reports_failures_and_ends_with_its_parent(s3):
    data = os.urandom(PART_BYTES + 1)

    def failing():
        yield data
        raise KeyError

    with contextlib.closing(UploadWorkers(1)) as workers:
        (worker,) = workers._workers
        worker.process.send_signal(signal.SIGTERM)
        with pytest.raises(KeyError):
            workers.upload(s3.root / "a", failing(), len(data))
        assert (s3.root.files(), s3.root.uploads()) == ({}, [])
        with pytest.raises(OSError, match="the bucket does not exist"):
            workers.upload(Location("s3", "missing", "a"), [data], len(data))
        workers.upload(s3.root / "a", [data[:7], b"", data[7:]], len(data))
        assert (s3.root / "a").read_bytes() == data
        worker.control.shutdown(socket.SHUT_WR)
        assert worker.process.wait(60) == 0
        with pytest.raises(OSError, match="an upload process has failed"):
            workers.upload(s3.root / "b", [data], len(data))
