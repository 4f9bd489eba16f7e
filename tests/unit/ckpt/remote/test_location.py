"""The storage layer: parsing of URLs, and requests to an S3 server that pages, throttles and fails."""

import os
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.ckpt.remote import retry
from holdfast.ckpt.remote.location import Location, locate
from holdfast.ckpt.remote.store import PART_BYTES
from holdfast.ckpt.universal.write import upload as uploading
from holdfast.ckpt.universal.write.save import Part
from holdfast.proto.inputs.limits import InputError

from support import object_store
from support.object_store import Moto

s3 = object_store.s3


def test_urls_and_paths_are_told_apart(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("s3fs")
    assert locate("S3://bucket//a/b/") == Location("s3", "bucket", "a/b")
    assert str(locate("s3://bucket") / "a" / "b/c") == "s3://bucket/a/b/c"
    assert (locate("file:///data/my%20run"), locate("runs/a")) == (Path("/data/my run"), Path("runs/a"))
    monkeypatch.setitem(sys.modules, "gcsfs", None)
    for given, message in [
        ("gs://bucket/run", r"holdfast\[gs\]"),
        ("ftp://host/run", "ftp:// URLs are not supported"),
        ("s3://", "no valid bucket"),
        ("s3://key:secret@bucket/run", "no valid bucket"),
        ("s3://bucket/a/../b", "contains"),
        ("file://run", "absolute path"),
        (Path("s3://bucket/run"), "URL"),
    ]:
        with pytest.raises(InputError, match=message):
            locate(given)


def test_objects_are_written_read_by_range_listed_in_pages_and_removed(
    s3: Moto, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast.ckpt.remote.s3.PAGE_KEYS", 2)
    run = s3.root / "run"
    for name in ("a", "b/1", "b/2", "c/1", "d"):
        (run / name).write_bytes(b"0123456789")
    (s3.root / "run2/a").write_bytes(b"")
    assert run.files() == dict.fromkeys(["a", "b/1", "b/2", "c/1", "d"], 10)
    assert [one.name for one in run.iterdir()] == ["a", "b", "c", "d"]
    assert [(run / "a").read_range(*span) for span in ((2, 5), (8, 20), (10, 12))] == [b"234", b"89", b""]
    with pytest.raises(FileExistsError):
        (run / "a").write_bytes(b"other", exclusive=True)
    (run / "a").unlink()
    assert (run.is_dir(), run.is_file(), (run / "a").exists()) == (True, False, False)
    with pytest.raises(FileNotFoundError):
        (run / "a").read_bytes()
    with pytest.raises(OSError, match="the bucket does not exist"):
        Location("s3", "no-such-bucket").files()
    if (child := os.fork()) == 0:
        try:
            os._exit((run / "d").size())
        finally:
            os._exit(1)
    assert (os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), (run / "d").size()) == (10, 10)


def test_an_upload_appears_complete_or_not_at_all(s3: Moto, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retry, "TRIES", 1)
    data = os.urandom(PART_BYTES + 5)

    def failing() -> Iterator[bytes]:
        yield data[:-1]
        raise KeyError

    with pytest.raises(KeyError):
        (s3.root / "big").upload(failing(), len(data))
    assert (s3.root.files(), s3.root.uploads()) == ({}, [])
    s3.intercept = lambda request: (500, "InternalError") if "partNumber=2" in request.query else None
    with pytest.raises(retry.UnavailableError):
        (s3.root / "big").upload([data], len(data))
    ((name, upload),) = s3.root.uploads()
    (s3.root / name).abort_upload(upload)
    assert (s3.root.files(), s3.root.uploads()) == ({}, [])
    s3.intercept = lambda _: None
    (s3.root / "big").upload([data[:7], data[7:]], len(data))
    assert (s3.root / "big").read_bytes() == data


def test_only_transient_errors_are_retried_and_by_one_layer(s3: Moto, monkeypatch: pytest.MonkeyPatch) -> None:
    assert [retry.pause_s(failures, 0.5) for failures in (1, 2, 3, 30)] == [0.125, 0.25, 0.5, 10.0]
    monkeypatch.setattr(retry, "FIRST_PAUSE_S", 0.0)
    faults = [(503, "SlowDown"), (500, "InternalError"), (400, "RequestTimeout"), (429, "TooMany")]
    s3.intercept = lambda _: faults.pop() if faults else None
    (s3.root / "a").write_bytes(b"a")
    assert len(s3.requests) == 5
    for fault, error, tries in [((502, "Bad"), retry.UnavailableError, retry.TRIES), ((403, "No"), PermissionError, 1)]:
        s3.requests.clear()
        s3.intercept = lambda _, fault=fault: fault
        with pytest.raises(error):
            (s3.root / "a").read_bytes()
        assert len(s3.requests) == tries
    with retry.within(0), pytest.raises(retry.UnavailableError, match="in time"):
        (s3.root / "a").read_bytes()


@pytest.mark.parametrize(("refusal", "first"), [((400, "ExpiredToken"), "HEAD"), ((403, "InvalidAccessKeyId"), "PUT")])
def test_renewed_credentials_are_read_when_the_store_refuses_the_old_ones(
    s3: Moto, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, refusal: tuple[int, str], first: str
) -> None:
    def rotate(key: str) -> None:
        (tmp_path / "keys").write_text(f"[default]\naws_access_key_id = {key}\naws_secret_access_key = secret\n")
        s3.intercept = lambda request: None if f"={key}/" in request.authorization else refusal

    def blocks() -> Iterator[bytes]:
        rotate("second")  # the multipart upload has begun
        yield bytes(PART_BYTES + 1)

    rotate("first")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "keys"))
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    (s3.root / "a").write_bytes(b"a")
    if first == "HEAD":  # its answer has no error code
        rotate("second")
    else:
        (s3.root / "a").upload(blocks(), PART_BYTES + 1)
    assert (s3.root / "a").size() == (1 if first == "HEAD" else PART_BYTES + 1)


def test_a_store_that_keeps_refusing_does_not_get_a_new_client_for_every_request(
    s3: Moto, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retry, "RENEW_S", 3600.0)
    s3.intercept = lambda _: (400, "ExpiredToken")
    for _ in range(3):
        with pytest.raises(PermissionError, match="ExpiredToken"):
            (s3.root / "a").read_bytes()
    assert len(s3.requests) == 4


def test_a_large_checkpoint_is_uploaded_on_more_connections(s3: Moto, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uploading, "FILE_BYTES_MAX", 1024)
    together = threading.Barrier(40, timeout=30)

    def answer_together(request: object) -> tuple[int, str] | None:
        try:
            together.wait()
        except threading.BrokenBarrierError:
            return 400, "TooFewConnections"
        return None

    s3.intercept = answer_together
    parts = [Part(f"w{index}", "weight", "U8", (1024,), 0, 1024, bytes(1024)) for index in range(80)]
    assert len(uploading.upload_payload(s3.root / "run", parts, checkpoint_id="0").files) == 80


@pytest.mark.parametrize(
    ("gib", "free_gib", "streams"), [(1, 99, 8), (16, 99, 32), (48, 99, 64), (48, 5, 20), (9, 0, 8)]
)
def test_upload_streams_follow_the_size_and_the_free_memory(gib: int, free_gib: int, streams: int) -> None:
    assert uploading.stream_count(gib << 30, free_gib << 30) == streams
