"""Background work whose result or error the main thread collects."""

import threading
from collections.abc import Callable
from concurrent.futures import Future

import torch

from .device.streams import adopt, current_stream


def in_background[T](work: Callable[[], T], name: str, device: torch.device | None = None) -> Future[T]:
    """Run `work` in a daemon thread: an executor's thread would keep the process alive while it waits for a peer.

    With a `device`, the thread uses the caller's current stream on it, so that its kernels follow the caller's.
    """
    stream = current_stream(device) if device is not None and device.type != "cpu" else None
    future: Future[T] = Future()

    def run() -> None:
        try:
            adopt(stream)
            future.set_result(work())
        except BaseException as error:  # re-raised in the main thread
            future.set_exception(error.with_traceback(None))

    threading.Thread(target=run, name=name, daemon=True).start()
    return future
