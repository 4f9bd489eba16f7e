"""Opening and reading a checkpoint in Holdfast's format at a URL, against moto on loopback."""

import threading

import numpy as np
import pytest

from holdfast.ckpt.remote import retry
from holdfast.ckpt.universal.errors import CorruptError, IncompleteError, ObjectStoreError
from holdfast.ckpt.universal.model import TensorState
from holdfast.ckpt.universal.objects import JOIN_GAP_BYTES, REQUEST_BYTES_MAX, RangeRead, requests_for
from holdfast.ckpt.universal.open import open_checkpoint
from holdfast.ckpt.universal.read import Reader
from holdfast.ckpt.universal.write.staging import WriteOptions
from holdfast.ckpt.universal.write.writer import Details, Writer

from support import object_store

s3 = object_store.s3

WEIGHTS = "weights/model-00001-of-00001.safetensors"
LARGE, SMALL = [f"large{i}" for i in range(3)], [f"small{i}" for i in range(40)]
RANDOM = np.random.default_rng(0)
VALUES = {name: RANDOM.integers(0, 99, (512, 1024) if name in LARGE else (8, 8), "i4") for name in LARGE + SMALL}


def stored(s3, folder, **options):
    with Writer(folder / "a", WriteOptions(fsync=False, **options)) as writer:
        writer.begin(TensorState(name, "weight", "I32", value.shape) for name, value in VALUES.items())
        for name, value in VALUES.items():
            writer.put(name, "weight", value.tobytes())
        writer.commit(Details(metadata={"trainer": {"step": 7}, "data": [1]}))
    return object_store.copy_folder(folder / "a", s3.root / "run/a")


def requested_bytes(s3):
    assert all(request.range for request in s3.requests)
    ranges = [request.range.removeprefix("bytes=").split("-") for request in s3.requests]
    return sum(int(last) - int(first) + 1 for first, last in ranges)


@pytest.mark.parametrize("archive", [False, True])
def test_a_rank_requests_only_its_own_ranges_all_at_once(s3, tmp_path, archive):
    checkpoint = open_checkpoint(str(stored(s3, tmp_path, archive=archive)))
    assert checkpoint.metadata == {"trainer": {"step": 7}, "data": [1]}
    assert not any(".safetensors" in request.path for request in s3.requests if request.method != "PUT")
    total = sum(slab.span.nbytes for name in LARGE for slab in checkpoint.tensor(name, "weight").slabs)
    together = threading.Barrier(len(LARGE), timeout=120)

    def wait_for_the_others(_):
        together.wait()

    s3.intercept = wait_for_the_others
    s3.requests.clear()
    with Reader(checkpoint) as reader:
        rows = {name: np.empty((128, 1024), "i4") for name in LARGE}
        reader.read_many((name, "weight", ((128, 256), (0, 1024)), out) for name, out in rows.items())
        assert all(np.array_equal(out, VALUES[name][128:256]) for name, out in rows.items())
        assert len(s3.requests) == len(LARGE)
        assert requested_bytes(s3) == reader.bytes_read == pytest.approx(total / 4, rel=0.01)

        s3.intercept = lambda _: None
        s3.requests.clear()
        small = {name: np.empty((8, 8), "i4") for name in SMALL}
        reader.read_many((name, "weight", None, out) for name, out in small.items())
        assert all(np.array_equal(out, VALUES[name]) for name, out in small.items())
        assert len(s3.requests) == 1
    with Reader(checkpoint, verify=False) as reader:
        s3.requests.clear()
        assert bytes(reader.read("large1", "weight", ((0, 512), (3, 9)))) == VALUES["large1"][:, 3:9].tobytes()
        assert len(s3.requests) == 1


def test_requests_join_neighbours_within_one_file_and_the_size_limit():
    half, gap = REQUEST_BYTES_MAX // 2, JOIN_GAP_BYTES
    spans = [("b", 0, 1), ("b", 1 + gap, 2 + gap), ("b", 3 + 2 * gap, 4 + 2 * gap)]
    spans += [("a", i * half, (i + 1) * half) for i in (2, 0, 1)]
    found = [(r.file, r.start, r.stop) for r in requests_for(RangeRead(*span, print) for span in spans)]
    assert found == [("a", 0, 2 * half), ("a", 2 * half, 3 * half), ("b", 0, 2 + gap), spans[2]]


def test_damage_and_absence_are_reported_as_on_disk(s3, tmp_path):
    url = stored(s3, tmp_path)
    data = bytearray((url / WEIGHTS).read_bytes())
    data[-1] ^= 1
    (url / WEIGHTS).write_bytes(bytes(data))
    with Reader(open_checkpoint(url)) as reader:
        with pytest.raises(CorruptError, match="digest mismatch"):
            reader.read(SMALL[-1], "weight")
        (url / WEIGHTS).write_bytes(bytes(data[:-1]))
        with pytest.raises(IncompleteError, match="truncated"):
            reader.read(SMALL[-1], "weight")
    with pytest.raises(CorruptError, match="wrong size"):
        open_checkpoint(url)
    (url / WEIGHTS).unlink()
    with pytest.raises(IncompleteError, match="is missing"):
        open_checkpoint(url)
    (url / "COMMIT").unlink()
    with pytest.raises(IncompleteError, match=f"there is no COMMIT.*{url}"):
        open_checkpoint(url)
    with pytest.raises(IncompleteError, match="no such folder"):
        open_checkpoint(url.parent / "b")


def test_a_failed_request_is_never_taken_for_damage_or_absence(s3, tmp_path, monkeypatch):
    monkeypatch.setattr(retry, "TRIES", 1)
    url = stored(s3, tmp_path)

    def read():
        with Reader(open_checkpoint(url)) as reader:
            reader.read(SMALL[0], "weight")

    s3.requests.clear()
    read()
    for index, failing in enumerate(dict.fromkeys(s3.requests)):
        fault = (403, "AccessDenied") if index % 2 else (503, "SlowDown")
        s3.intercept = lambda request, failing=failing, fault=fault: fault if request == failing else None
        with pytest.raises(ObjectStoreError, match=str(url)):
            read()
