"""S3 servers on loopback: moto in a thread for quick tests, and SeaweedFS as a real server.

Each fixture sets dummy credentials and its endpoint in the environment, which child processes inherit, so that no
client looks for a metadata service or a real account.
"""

import contextlib
import json
import logging
import os
import secrets
import shutil
import socket
import subprocess
import threading
import time
import urllib.request
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from holdfast.ckpt.remote import location
from holdfast.ckpt.remote.location import Location

KEY, SECRET = "testing", "testing-secret"


def point_at(endpoint: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Direct the S3 clients of this process and its children to `endpoint`."""
    for name in [name for name in os.environ if name.startswith(("AWS_", "FSSPEC_"))]:
        monkeypatch.delenv(name)
    variables = {
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "NO_PROXY": "127.0.0.1",
        "no_proxy": "127.0.0.1",
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(location, "_stores", {})


def copy_folder(source: Path, target: Location) -> Location:
    """Upload the files of a local folder."""
    for path in source.rglob("*"):
        if path.is_file():
            (target / path.relative_to(source).as_posix()).write_bytes(path.read_bytes())
    return target


def download(source: Location, target: Path) -> Path:
    """Copy the objects under a prefix to a local folder."""
    for name in source.files():
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        (target / name).write_bytes((source / name).read_bytes())
    return target


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    query: str
    range: str
    authorization: str = field(default="", compare=False)


class Moto:
    """moto's S3 with one bucket, `root`. It records `requests`, and `intercept` may answer one with (status, code)."""

    def __init__(self) -> None:
        from moto.moto_server.werkzeug_app import create_backend_app
        from werkzeug.serving import make_server

        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        self.root = Location("s3", f"bucket-{secrets.token_hex(4)}")
        self.requests: list[Request] = []
        self.intercept: Callable[[Request], tuple[int, str] | None] = lambda _: None
        self._app = create_backend_app("s3")
        self._one_at_a_time = threading.Lock()  # moto's backend is not thread-safe
        self._server = make_server("127.0.0.1", 0, self._answer, threaded=True)
        self.endpoint = f"http://127.0.0.1:{self._server.port}"
        threading.Thread(target=self._server.serve_forever, args=(0.02,), daemon=True).start()
        self._app.test_client().put(f"{self.endpoint}/{self.root.bucket}")

    def _answer(self, environ: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
        names = "REQUEST_METHOD", "PATH_INFO", "QUERY_STRING", "HTTP_RANGE", "HTTP_AUTHORIZATION"
        request = Request(*(environ.get(name, "") for name in names))
        self.requests.append(request)
        if (fault := self.intercept(request)) is None:
            with self._one_at_a_time:
                return list(self._app(environ, start))
        environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
        start(f"{fault[0]} Injected", [("Content-Type", "application/xml")])
        if environ["REQUEST_METHOD"] == "HEAD":  # A client rejects a body here, if it arrives with the headers.
            return []
        return [f"<Error><Code>{fault[1]}</Code><Message>injected</Message></Error>".encode()]

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[Moto]:
    pytest.importorskip("s3fs")
    pytest.importorskip("moto")
    with contextlib.closing(Moto()) as server:
        point_at(server.endpoint, monkeypatch)
        yield server


class Seaweed:
    """A SeaweedFS server with one bucket, `root`. It keeps its data and its ports across kill() and start()."""

    _PORTS = tuple(f"{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc"))

    def __init__(self, folder: Path) -> None:
        self.root = Location("s3", "checkpoints")
        self._folder = folder
        self._process: subprocess.Popen[bytes] | None = None
        self._reserved = [socket.socket() for _ in self._PORTS]  # bound and not listening, so the server can share them
        for one in self._reserved:
            one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            one.bind(("127.0.0.1", 0))
        self.endpoint = f"http://127.0.0.1:{self._reserved[0].getsockname()[1]}"
        user = {"name": "test", "credentials": [{"accessKey": KEY, "secretKey": SECRET}], "actions": ["Admin"]}
        (folder / "s3.json").write_text(json.dumps({"identities": [user]}))

    def start(self) -> None:
        """Start the server, and wait until it stores and returns an object."""
        ports = [f"-{name}={one.getsockname()[1]}" for name, one in zip(self._PORTS, self._reserved, strict=True)]
        command = [
            *("weed", "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", *ports),
            *("-master.peers=none", "-master.volumeSizeLimitMB=1024", "-volume.max=64", "-volume.minFreeSpace=64MiB"),
            *(
                "-s3",
                "-s3.config=s3.json",
                "-s3.port.iceberg=0",
                "-s3.localSocket=s3.sock",
                "-filer.localSocket=f.sock",
            ),
        ]
        with (self._folder / "log").open("ab") as log:
            self._process = subprocess.Popen(command, cwd=self._folder, stdout=log, stderr=log)
        deadline = time.monotonic() + 180
        while not self._ready():
            assert self._process.poll() is None, (self._folder / "log").read_text()[-3000:]
            assert time.monotonic() < deadline, (self._folder / "log").read_text()[-3000:]
            time.sleep(0.1)

    def _ready(self) -> bool:
        try:
            urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
                f"{self.endpoint}/status", timeout=5
            ).close()
            with contextlib.suppress(OSError):  # it exists after a restart
                location._store("s3")._call("create_bucket", Bucket=self.root.bucket)
            (self.root / "ready").write_bytes(b"ready")
            return (self.root / "ready").read_bytes() == b"ready"
        except OSError:
            return False

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def close(self) -> None:
        self.kill()
        for one in self._reserved:
            one.close()
        shutil.rmtree(self._folder)


@pytest.fixture
def seaweed(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[Seaweed]:
    pytest.importorskip("s3fs")
    if shutil.which("weed") is None:
        pytest.skip("needs SeaweedFS: `weed` is not on PATH (conda-forge has it as seaweedfs)")
    with contextlib.closing(Seaweed(tmp_path_factory.mktemp("seaweed"))) as server:
        point_at(server.endpoint, monkeypatch)
        server.start()
        yield server
