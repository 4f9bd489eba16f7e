"""Background work whose result or error the main thread collects."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

T = TypeVar("T")


def in_background(work: Callable[[], T], name: str) -> Future[T]:
    """Run `work` in a daemon thread: an executor's thread would keep the process alive while it waits for a peer."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:  # re-raised in the main thread
            future.set_exception(error.with_traceback(None))

    threading.Thread(target=run, name=name, daemon=True).start()
    return future
