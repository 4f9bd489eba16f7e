"""Time limits and retries for requests to an object store.

Amazon S3 and Google Cloud Storage both ask clients to retry throttling, server errors and broken connections, with
exponential backoff and jitter. Exactly one layer retries a request: this module for S3, where the libraries' retries
are turned off, and gcsfs for Google Cloud Storage.
"""

import contextlib
import errno
import math
import random
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, Final

TRIES: Final = 8
FIRST_PAUSE_S: Final = 0.25
PAUSE_MAX_S: Final = 20.0
REQUEST_S: Final = 60.0
"""The time limit of a request without payload."""
SLOWEST_BYTES_PER_S: Final = 256 << 10
RENEW_S: Final = 5.0
"""The shortest time between two replacements of a client, each of which may ask an identity service."""

_limits: Final = threading.local()
_jitter: Final = random.SystemRandom()  # the global generator is training state, and forks would pause in step


class UnavailableError(OSError):
    """The store throttled a request, failed, or did not answer. The same request may succeed later."""

    def __init__(self, reason: str) -> None:
        super().__init__(errno.EIO, f"the object store is unavailable ({reason})")


class CredentialsError(PermissionError):
    """The credentials are missing, or the store refused them. The request had no effect."""

    def __init__(self, reason: str) -> None:
        super().__init__(errno.EACCES, reason)


class RenewingClient:
    """A library's client that is replaced when its credentials are refused, because it reads their files only once."""

    def __init__(self, connect: Callable[[], Any]) -> None:
        self._connect = connect
        self._client = connect()
        self._renewed_at = -math.inf
        self._lock = threading.Lock()

    def call[T](self, request: Callable[[Any], T]) -> T:
        """Call `request` with the client, and once more if that is refused and there is a newer one. Any thread."""
        client = self._client
        try:
            return request(client)
        except CredentialsError:
            with self._lock:
                if self._client is client:
                    if time.monotonic() - self._renewed_at < RENEW_S:
                        raise
                    self._renewed_at = time.monotonic()
                    self._client = self._connect()
        return request(self._client)


@contextlib.contextmanager
def within(seconds: float) -> Iterator[None]:
    """Make this thread's requests in the block raise UnavailableError once `seconds` have passed in total."""
    before = getattr(_limits, "deadline", math.inf)
    _limits.deadline = min(before, time.monotonic() + seconds)
    try:
        yield
    finally:
        _limits.deadline = before


def _left_s() -> float:
    return float(getattr(_limits, "deadline", math.inf)) - time.monotonic()


def timeout_s(nbytes: int = 0) -> float:
    """Return the time limit of one request that carries `nbytes`. Raises UnavailableError if no time is left."""
    left = _left_s()
    if left <= 0:
        raise UnavailableError("no answer in time")
    return min(left, REQUEST_S + nbytes / SLOWEST_BYTES_PER_S)


def pause_s(failures: int, fraction: float) -> float:
    """Return the pause after a number of failures. `fraction` is uniform in [0, 1]."""
    return fraction * min(PAUSE_MAX_S, FIRST_PAUSE_S * 2.0 ** (failures - 1))


def retried[T](request: Callable[[], T]) -> T:
    """Call an idempotent request until it stops raising UnavailableError, at most TRIES times."""
    for failures in range(1, TRIES):
        try:
            return request()
        except UnavailableError:
            pause = pause_s(failures, _jitter.random())
            if pause >= _left_s():
                raise
            time.sleep(pause)
    return request()
