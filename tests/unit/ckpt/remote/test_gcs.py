"""gs:// through gcsfs, against a mock of the parts of Google Cloud Storage's JSON API that Holdfast uses."""

import json
import threading
from collections.abc import Iterator
from functools import partialmethod
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

import pytest

from holdfast.ckpt.remote import location
from holdfast.ckpt.remote.location import Location

Answer = tuple[int, Any, dict[str, str]]


class Bucket:
    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.unfinished: dict[str, bytes] = {}
        self.faults: list[int] = []
        self.token = ""
        self.refusal = 401

    def answer(self, method: str, url: str, headers: Any, body: bytes) -> Answer:
        path, query = urlsplit(url).path, dict(parse_qsl(urlsplit(url).query))
        key = unquote(path.partition("/o/")[2])
        if self.faults:
            return self.faults.pop(), None, {}
        if self.token and headers.get("Authorization") != f"Bearer {self.token}":
            return self.refusal, None, {}
        if method == "POST":
            return self._upload(query, headers, body)
        if not key:
            return 200, self._page(query), {}
        if key not in self.objects:
            return 404, None, {}
        if method == "DELETE":
            del self.objects[key]
            return 204, b"", {}
        if query.get("alt") != "media":
            return 200, self._item(key), {}
        first, last = map(int, headers.get("Range", "bytes=0-999999").removeprefix("bytes=").split("-"))
        return (206, self.objects[key][first : last + 1], {}) if first < len(self.objects[key]) else (416, None, {})

    def _item(self, key: str) -> dict[str, str]:
        return {"name": key, "size": str(len(self.objects[key])), "updated": "2026-01-01T00:00:00.000Z"}

    def _page(self, query: dict[str, str]) -> dict[str, Any]:
        keys, at = (
            sorted(key for key in self.objects if key.startswith(query["prefix"])),
            int(query.get("pageToken", 0)),
        )
        page: dict[str, Any] = {"nextPageToken": str(at + 1)} if at < len(keys) else {}
        for key in keys[at : at + 1]:
            name, slash, _ = key.removeprefix(query["prefix"]).partition("/")
            below = slash and "delimiter" in query
            page |= {"prefixes": [f"{query['prefix']}{name}/"]} if below else {"items": [self._item(key)]}
        return page

    def _upload(self, query: dict[str, str], headers: Any, body: bytes) -> Answer:
        if query.get("uploadType") == "resumable":
            return 200, b"", {"Location": f"http://{headers['Host']}/session?name={query['name']}"}
        if query.get("uploadType") == "multipart":
            about, data = (part.partition(b"\n\n")[2] for part in body.split(b"\n" + body.partition(b"\n")[0])[:2])
            key = json.loads(about)["name"]
            if query.get("ifGenerationMatch") == "0" and key in self.objects:
                return 412, None, {}
        else:
            key = query["name"]
            data = self.unfinished[key] = self.unfinished.get(key, b"") + body
            if len(data) < int(headers["Content-Range"].partition("/")[2]):
                return 308, b"", {"Range": f"bytes=0-{len(data) - 1}"}
        self.objects[key] = data
        return 200, self._item(key), {}


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch) -> Iterator[Bucket]:
    made = Bucket()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            status, value, headers = made.answer(self.command, self.path, self.headers, body)
            value = {"error": {"code": status, "message": "refused"}} if value is None else value
            data = value if isinstance(value, bytes) else json.dumps(value).encode()
            self.send_response_only(status)
            for name, text in {**headers, "Content-Length": str(len(data))}.items():
                self.send_header(name, text)
            self.end_headers()
            self.wfile.write(data)

        do_POST = do_DELETE = do_GET

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        monkeypatch.setenv("STORAGE_EMULATOR_HOST", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("NO_GCE_CHECK", "true")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        pytest.importorskip("gcsfs")
        monkeypatch.setattr("gcsfs.core.GCSFileSystem.__init__", _anonymous())
        monkeypatch.setattr(location, "_stores", {})
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield made
        server.shutdown()


def _anonymous() -> Any:
    """Return a constructor that never searches for credentials, which would involve the metadata service."""
    from gcsfs.core import GCSFileSystem

    return partialmethod(GCSFileSystem.__init__, token="anon")


def test_objects_are_written_read_by_range_listed_in_pages_and_removed(
    bucket: Bucket, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("store", "location"):
        monkeypatch.setattr(f"holdfast.ckpt.remote.{module}.PART_BYTES", 4)
    run = Location("gs", "bucket", "run")
    bucket.faults = [429]
    (run / "a@b").write_bytes(b"abc", exclusive=True)
    with pytest.raises(FileExistsError):
        (run / "a@b").write_bytes(b"other", exclusive=True)
    (run / "c/d").upload([b"012", b"3456789"], 10)
    with pytest.raises(ValueError, match="was given 9"):
        (run / "short").upload([b"012345678"], 10)
    assert run.files() == {"a@b": 3, "c/d": 10}
    assert [one.name for one in run.iterdir()] == ["a@b", "c"]
    assert [(run / "c/d").read_range(*span) for span in ((2, 5), (8, 20), (10, 12))] == [b"234", b"89", b""]
    assert ((run / "a@b").read_bytes(), (run / "c/d").size()) == (b"abc", 10)
    for _ in range(2):
        (run / "a@b").unlink()
    assert not (run / "a@b").exists()
    bucket.faults = [403, 403]  # a new client tries once more
    with pytest.raises(OSError, match="Forbidden"):
        (run / "c/d").is_file()


@pytest.mark.parametrize("refusal", [401, 403])
def test_a_client_that_found_no_credentials_is_replaced_once_there_are_some(
    bucket: Bucket, monkeypatch: pytest.MonkeyPatch, refusal: int
) -> None:
    from gcsfs.core import GCSFileSystem
    from google.oauth2.credentials import Credentials

    place = Location("gs", "bucket", "a")
    place.connect()
    bucket.token, bucket.refusal = "renewed", refusal
    monkeypatch.setattr(GCSFileSystem, "__init__", partialmethod(GCSFileSystem.__init__, token=Credentials("renewed")))
    place.write_bytes(b"a")
    assert bucket.objects == {"a": b"a"}
