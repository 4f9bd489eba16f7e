"""A place in an object store, used like a `pathlib.Path`, and the parsing of arguments that are a path or a URL.

A Location is deliberately not `os.PathLike`, so passing one to `open()` or `Path()` fails instead of creating a local
folder named `s3:`. Its methods raise OSError (store.py). Unlike those of Path, `is_file()` and the like raise if the
store cannot answer, because an outage must not look like a missing checkpoint.
"""

import importlib.util
import os
import re
import threading
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from stat import S_IFREG
from typing import Final
from urllib.parse import unquote

from holdfast.proto.inputs.limits import InputError
from holdfast.proto.inputs.values import parse_path

from .store import PART_BYTES, ListedObject, Store, regrouped

_SERVICES: Final = {"s3": ("s3", "S3Store", "s3fs"), "gs": ("gcs", "GcsStore", "gcsfs")}
"""Maps a scheme, which is also the name of the extra, to our module, its class, and the package that it needs."""
_ALIASES: Final = {"gcs": "gs", "s3a": "s3"}
_URL: Final = re.compile(r"\s*([A-Za-z][A-Za-z0-9+.\-]*)://(.*)\Z", re.DOTALL)
_BUCKET: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._\-]{1,254}\Z")
_KEY_BYTES_MAX: Final = 1024

_stores: Final[dict[tuple[int, str], Store]] = {}
"""By process id, because fsspec's event loop does not survive a fork. A child keeps its parent's clients referenced:
finalizing them would close connections that the parent still uses."""
_locks: Final[dict[int, threading.Lock]] = {}


def _store(scheme: str) -> Store:
    pid = os.getpid()
    with _locks.setdefault(pid, threading.Lock()):
        if (pid, scheme) not in _stores:
            module, name, _ = _SERVICES[scheme]
            _stores[pid, scheme] = getattr(importlib.import_module(f"{__package__}.{module}"), name)()
        return _stores[pid, scheme]


@dataclass(frozen=True, slots=True, order=True)
class Location:
    """An object, or the objects under a prefix. `key` has no slash at either end, and is empty for the bucket."""

    scheme: str
    bucket: str
    key: str = ""

    def __str__(self) -> str:
        return f"{self.scheme}://{self.bucket}/{self.key}".rstrip("/")

    def __truediv__(self, name: str) -> Location:
        return replace(self, key=f"{self._prefix}{name}".strip("/"))

    @property
    def name(self) -> str:
        return self.key.rpartition("/")[2]

    @property
    def parent(self) -> Location:
        return replace(self, key=self.key.rpartition("/")[0])

    @property
    def _prefix(self) -> str:
        return f"{self.key}/" if self.key else ""

    def absolute(self) -> Location:
        return self

    resolve = absolute

    def connect(self) -> None:
        """Import the client library and create this process's client, which the first request does otherwise."""
        _store(self.scheme)

    # ---- reading --------------------------------------------------------------------------------------

    def size(self) -> int:
        return _store(self.scheme).size(self.bucket, self.key)

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        """Describe the object as a regular file. Only the type and the size are set."""
        return os.stat_result((S_IFREG, 0, 0, 0, 0, 0, self.size(), 0, 0, 0))

    def read_bytes(self) -> bytes:
        return _store(self.scheme).get(self.bucket, self.key, None)

    def read_range(self, start: int, stop: int) -> bytes:
        """Return bytes [start, stop) with one request. The result is shorter if the object ends before `stop`."""
        return _store(self.scheme).get(self.bucket, self.key, (start, stop)) if start < stop else b""

    def is_file(self) -> bool:
        try:
            return bool(self.key) and self.size() >= 0
        except FileNotFoundError:
            return False

    def is_dir(self) -> bool:
        """Whether there is any object under this prefix."""
        return any(not entry.key.endswith("/") for entry in self._entries(recursive=True))

    def exists(self) -> bool:
        return self.is_file() or self.is_dir()

    def iterdir(self) -> list[Location]:
        """List the objects and prefixes directly under this prefix. Some servers also list emptied prefixes."""
        names = {entry.key.removeprefix(self._prefix).rstrip("/") for entry in self._entries(recursive=False)}
        return [self / name for name in sorted(names - {""})]

    def files(self) -> dict[str, int]:
        """Map the relative path of every object under this prefix, at any depth, to its size."""
        found = [entry for entry in self._entries(recursive=True) if not entry.key.endswith("/")]
        return {entry.key.removeprefix(self._prefix): entry.nbytes for entry in found}

    def _entries(self, *, recursive: bool) -> Iterator[ListedObject]:
        return _store(self.scheme).entries(self.bucket, self._prefix, recursive=recursive)

    # ---- writing --------------------------------------------------------------------------------------

    def write_bytes(self, data: bytes, *, exclusive: bool = False) -> None:
        """Write a small object. With `exclusive`, raise FileExistsError if it exists, also after a retried request."""
        _store(self.scheme).put(self.bucket, self.key, data, exclusive=exclusive)

    def upload(self, blocks: Iterable[bytes | bytearray | memoryview], nbytes: int) -> None:
        """Write an object of `nbytes` from blocks of bytes, one part at a time. If `blocks` raises, none appears."""
        parts = regrouped(blocks, nbytes)
        if nbytes <= PART_BYTES:
            self.write_bytes(b"".join(parts))
        else:
            _store(self.scheme).put_parts(self.bucket, self.key, parts, nbytes)

    def unlink(self) -> None:
        """Remove the object if it exists."""
        _store(self.scheme).delete(self.bucket, self.key)

    def uploads(self) -> list[tuple[str, str]]:
        """List the relative path and the id of each unfinished multipart upload under this prefix."""
        found = _store(self.scheme).uploads(self.bucket, self._prefix)
        return [(key.removeprefix(self._prefix), upload) for key, upload in found]

    def abort_upload(self, upload: str) -> None:
        """Discard an unfinished multipart upload of this object."""
        _store(self.scheme).abort(self.bucket, self.key, upload)


Place = Path | Location
"""Where a checkpoint or a folder of checkpoints is."""


def locate(given: str | os.PathLike[str] | Location, what: str = "") -> Place:
    """Parse a local path or a URL, without any request. `file://` gives a local path.

    Args:
        given: The path or URL as the user wrote it.
        what: The option or argument, for the error message.

    Raises:
        InputError: The scheme is unknown, its package is not installed, or the path or URL is malformed.
    """
    if isinstance(given, Location):
        return given
    match = _URL.match(given) if isinstance(given, str) else None
    if match is None:
        return parse_path(given, what)
    prefix = f"{what}: " if what else ""
    scheme, (bucket, _, key) = _ALIASES.get(match[1].lower(), match[1].lower()), match[2].partition("/")
    if scheme == "file":
        if bucket not in ("", "localhost"):
            raise InputError(f"{prefix}a file:// URL needs an absolute path on this host, as in file:///data/run")
        return parse_path(f"/{unquote(key)}", what)
    if scheme not in _SERVICES:
        raise InputError(f"{prefix}{scheme}:// URLs are not supported: use a local path, s3:// or gs://")
    names = [name for name in key.split("/") if name]
    if not _BUCKET.match(bucket):  # the URL is not shown, because it may contain a password
        raise InputError(f"{prefix}the URL has no valid bucket name: write {scheme}://BUCKET/PREFIX")
    if {".", ".."} & set(names) or not key.isprintable() or len(key.encode()) > _KEY_BYTES_MAX or {"?", "#"} & set(key):
        raise InputError(f"{prefix}the URL's path is too long, or contains '.', '..', '?', '#' or a control character")
    package = _SERVICES[scheme][2]
    if importlib.util.find_spec(package) is None:
        raise InputError(f"{prefix}{scheme}:// needs the {package} package: pip install 'holdfast[{scheme}]'")
    return Location(scheme, bucket, "/".join(names))
