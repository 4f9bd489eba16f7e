"""Amazon S3 and compatible servers, through s3fs, which supplies the credentials, the endpoint and the connections."""

import contextlib
import errno
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

import aiohttp
import botocore.exceptions as boto
import fsspec.asyn
import fsspec.config
import s3fs

from .retry import REQUEST_S, CredentialsError, RenewingClient, UnavailableError, retried, timeout_s
from .store import PAGE_KEYS, STREAMS_MAX, ListedObject

_TRANSIENT_STATUS: Final = frozenset({408, 429, 500, 502, 503, 504})
_TRANSIENT_CODES: Final = frozenset(
    {"InternalError", "SlowDown", "RequestTimeout", "Throttling", "ConditionalRequestConflict", "BadDigest"}
)
"""These also arrive with other statuses: 200 when an upload is completed, 400 and 409."""
_BROKEN: Final = (
    *(boto.ConnectionError, boto.HTTPClientError, boto.IncompleteReadError),
    *(aiohttp.ClientError, ConnectionError, TimeoutError),
)
_REFUSED_CODES: Final = (
    *("ExpiredToken", "InvalidToken", "TokenRefreshRequired", "InvalidAccessKeyId", "SignatureDoesNotMatch"),
    *("AccessDenied", "400", "401", "403"),
)
"""The answer to a HEAD request has no body, so its code is only the status."""
_CONNECTIONS: Final = STREAMS_MAX + 8  # the savers' own messages must not queue behind the uploads


def translated(error: BaseException) -> OSError:
    """Classify an error of botocore or aiohttp."""
    if isinstance(error, boto.NoCredentialsError):
        return CredentialsError(str(error))
    if not isinstance(error, boto.ClientError):
        if isinstance(error, _BROKEN):
            reason = re.sub(r'(https?://[^/"]+)[^"]*', r"\1", str(error))  # the same for all objects, so reported once
            return UnavailableError(reason or "no answer in time")
        return OSError(errno.EIO, str(error))
    details = error.response.get("Error", {})
    code, status = details.get("Code", ""), error.response.get("ResponseMetadata", {}).get("HTTPStatusCode")
    reason = f"{code}: {details.get('Message', '')}".rstrip(".: ")
    if status in _TRANSIENT_STATUS or code in _TRANSIENT_CODES:
        return UnavailableError(reason)
    if code in _REFUSED_CODES:
        return CredentialsError(reason)
    if code == "NoSuchBucket":  # not FileNotFoundError, which callers take for a checkpoint that is not there yet
        return OSError(errno.ENXIO, "the bucket does not exist")
    numbers = {401: errno.EACCES, 403: errno.EACCES, 404: errno.ENOENT, 412: errno.EEXIST, 416: errno.ERANGE}
    return OSError(numbers.get(status, errno.EIO), reason)


def _connect() -> Any:
    if not hasattr(s3fs.S3FileSystem, "_call_s3"):
        raise OSError(errno.ENOSYS, f"s3fs {s3fs.__version__} lacks S3FileSystem._call_s3: install an earlier version")
    config = {
        "max_pool_connections": _CONNECTIONS,
        **fsspec.config.conf.get("s3", {}).get("config_kwargs", {}),
        "retries": {"total_max_attempts": 1},
    }
    fs = s3fs.S3FileSystem(skip_instance_cache=True, use_listings_cache=False, config_kwargs=config)
    fs.retries = 1
    fs.read_timeout = REQUEST_S
    try:
        fs.connect()
    except (ValueError, boto.BotoCoreError, boto.ClientError) as error:
        raise translated(error) from error
    return fs


class S3Store:
    """See `Store`."""

    def __init__(self) -> None:
        self._client = RenewingClient(_connect)

    def _call(self, method: str, nbytes: int = 0, **arguments: Any) -> Any:
        async def request(fs: Any) -> Any:
            response = await fs._call_s3(method, **arguments)
            if method != "get_object":
                return response
            async with response["Body"]:
                return await response["Body"].read()

        def once(fs: Any) -> Any:
            limit = timeout_s(nbytes)
            try:
                return fsspec.asyn.sync(fs.loop, request, fs, timeout=limit)
            except (OSError, ValueError, boto.BotoCoreError, boto.ClientError, aiohttp.ClientError) as error:
                cause = error.__cause__  # s3fs wraps the service's answer in an OSError
                raise translated(cause if isinstance(cause, boto.ClientError) else error) from error

        return retried(lambda: self._client.call(once))

    def get(self, bucket: str, key: str, span: tuple[int, int] | None) -> bytes:
        if span is None:
            return bytes(self._call("get_object", Bucket=bucket, Key=key))
        start, stop = span
        try:
            return bytes(
                self._call("get_object", stop - start, Bucket=bucket, Key=key, Range=f"bytes={start}-{stop - 1}")
            )
        except OSError as error:
            if error.errno == errno.ERANGE:
                return b""
            raise

    def size(self, bucket: str, key: str) -> int:
        return int(self._call("head_object", Bucket=bucket, Key=key)["ContentLength"])

    def entries(self, bucket: str, prefix: str, *, recursive: bool) -> Iterator[ListedObject]:
        query: dict[str, Any] = {"Prefix": prefix, "MaxKeys": PAGE_KEYS} | ({} if recursive else {"Delimiter": "/"})
        while True:
            page = self._call("list_objects_v2", Bucket=bucket, **query)
            for item in page.get("Contents", ()):
                yield ListedObject(item["Key"], item["Size"])
            yield from (ListedObject(item["Prefix"]) for item in page.get("CommonPrefixes", ()))
            if not page.get("IsTruncated"):  # a short or empty page need not be the last
                return
            query["ContinuationToken"] = page["NextContinuationToken"]

    def put(self, bucket: str, key: str, data: bytes, *, exclusive: bool) -> None:
        condition: dict[str, Any] = {"IfNoneMatch": "*"} if exclusive else {}
        self._call("put_object", len(data), Bucket=bucket, Key=key, Body=data, **condition)

    def put_parts(self, bucket: str, key: str, parts: Iterable[bytes], nbytes: int) -> None:
        upload = self._call("create_multipart_upload", Bucket=bucket, Key=key)["UploadId"]
        where = {"Bucket": bucket, "Key": key, "UploadId": upload}
        try:
            sent = []
            for number, part in enumerate(parts, 1):
                answer = self._call("upload_part", len(part), PartNumber=number, Body=part, **where)
                sent.append({"PartNumber": number, "ETag": answer["ETag"]})
            try:
                self._call("complete_multipart_upload", nbytes, MultipartUpload={"Parts": sent}, **where)
            except FileNotFoundError:  # the upload was aborted, or completed by a request whose answer was lost
                if self.size(bucket, key) != nbytes:
                    raise
        except UnavailableError:
            raise  # an abort would fail as well, so retention removes the upload
        except BaseException:
            with contextlib.suppress(OSError):
                self.abort(bucket, key, upload)
            raise

    def delete(self, bucket: str, key: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            self._call("delete_object", Bucket=bucket, Key=key)

    def uploads(self, bucket: str, prefix: str) -> Iterator[tuple[str, str]]:
        query: dict[str, Any] = {"Prefix": prefix, "MaxUploads": PAGE_KEYS}
        while True:
            page = self._call("list_multipart_uploads", Bucket=bucket, **query)
            yield from ((item["Key"], item["UploadId"]) for item in page.get("Uploads", ()))
            if not page.get("IsTruncated"):
                return
            query |= {"KeyMarker": page.get("NextKeyMarker", ""), "UploadIdMarker": page.get("NextUploadIdMarker", "")}

    def abort(self, bucket: str, key: str, upload: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            self._call("abort_multipart_upload", Bucket=bucket, Key=key, UploadId=upload)
