"""Google Cloud Storage through gcsfs, which supplies the credentials and retries 408, 429 and 5xx with backoff.

A large object is a resumable upload. The service does not list those, and discards an unfinished one after a week.
"""

import contextlib
import errno
import functools
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import aiohttp
import fsspec.asyn
from gcsfs import core, retry
from google.auth.exceptions import GoogleAuthError

from .retry import CredentialsError, RenewingClient, UnavailableError, timeout_s
from .store import PAGE_KEYS, ListedObject

_BINARY: Final = "application/octet-stream"
_ERRORS: Final = (OSError, ValueError, retry.HttpError, retry.NonRetryableError, GoogleAuthError, aiohttp.ClientError)


def translated(error: Exception) -> OSError:
    """Classify an error of gcsfs."""
    if isinstance(error, FileNotFoundError | FileExistsError):
        missing = isinstance(error, FileNotFoundError)
        return OSError(errno.ENOENT, "no such object") if missing else OSError(errno.EEXIST, "the object exists")
    status = getattr(error, "code", None)
    if isinstance(error, TimeoutError | aiohttp.ClientError) or (status != 401 and retry.is_retriable(error)):
        return UnavailableError(str(error) or "no answer in time")
    reason = str(error).partition("\n")[0]
    # gcsfs reports 403 only in words, and raises NonRetryableError for a token that it cannot refresh.
    if status == 401 or reason.startswith("Forbidden") or isinstance(error, GoogleAuthError | retry.NonRetryableError):
        return CredentialsError(reason)
    return OSError(errno.ERANGE if status == 416 else errno.EIO, reason)


def _connect() -> Any:
    if not hasattr(core.GCSFileSystem, "_call"):
        raise OSError(errno.ENOSYS, "this version of gcsfs lacks GCSFileSystem._call: install an earlier one")
    try:
        return core.GCSFileSystem(skip_instance_cache=True, use_listings_cache=False)
    except (ValueError, GoogleAuthError) as error:
        raise translated(error) from error


class GcsStore:
    """See `Store`."""

    def __init__(self) -> None:
        self._client = RenewingClient(_connect)

    def _run(self, request: Callable[[Any], Any], nbytes: int = 0) -> Any:
        def once(fs: Any) -> Any:
            limit = timeout_s(nbytes)
            try:
                return fsspec.asyn.sync(fs.loop, request, fs, timeout=limit)
            except _ERRORS as error:
                raise translated(error) from error

        return self._client.call(once)

    def _json(self, path: str, *names: str, **query: Any) -> Any:
        return self._run(lambda fs: fs._call("GET", path, *names, json_out=True, **query))

    def get(self, bucket: str, key: str, span: tuple[int, int] | None) -> bytes:
        start, stop = span or (0, 0)
        headers = {"Range": f"bytes={start}-{stop - 1}"} if span else {}
        path = f"{bucket}/{key}"
        try:
            return bytes(self._run(lambda fs: fs._call("GET", fs.url(path), headers=headers), stop - start)[1])
        except OSError as error:
            if error.errno == errno.ERANGE:
                return b""
            raise

    def size(self, bucket: str, key: str) -> int:
        return int(self._json("b/{}/o/{}", bucket, key)["size"])

    def entries(self, bucket: str, prefix: str, *, recursive: bool) -> Iterator[ListedObject]:
        query: dict[str, Any] = {"prefix": prefix, "maxResults": PAGE_KEYS} | ({} if recursive else {"delimiter": "/"})
        while True:
            try:
                page = self._json("b/{}/o", bucket, **query)
            except FileNotFoundError:
                raise OSError(errno.ENXIO, "the bucket does not exist") from None
            for item in page.get("items", ()):
                yield ListedObject(item["name"], int(item["size"]))
            yield from map(ListedObject, page.get("prefixes", ()))
            if not page.get("nextPageToken"):
                return
            query["pageToken"] = page["nextPageToken"]

    def put(self, bucket: str, key: str, data: bytes, *, exclusive: bool) -> None:
        mode = "create" if exclusive else "overwrite"
        self._run(lambda fs: core.simple_upload(fs, bucket, key, data, mode=mode), len(data))

    def put_parts(self, bucket: str, key: str, parts: Iterable[bytes], nbytes: int) -> None:
        session, offset = self._run(lambda fs: core.initiate_upload(fs, bucket, key)), 0
        send = functools.partial(core.upload_chunk, location=session, size=nbytes, content_type=_BINARY)
        for part in parts:
            self._run(functools.partial(send, data=part, offset=offset), len(part))
            offset += len(part)

    def delete(self, bucket: str, key: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            self._run(lambda fs: fs._call("DELETE", "b/{}/o/{}", bucket, key))

    def uploads(self, bucket: str, prefix: str) -> Iterator[tuple[str, str]]:
        return iter(())

    def abort(self, bucket: str, key: str, upload: str) -> None:
        raise AssertionError("uploads() lists nothing")
