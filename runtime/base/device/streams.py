"""Streams and events of any accelerator. On a CPU, where operations are synchronous, all of this does nothing.

Invariant: Holdfast gets all streams and events here, as instances of the device's own classes. The generic torch.Stream
and torch.Event hold the GIL while a full launch queue blocks them, and freeing such an event creates a context on the
thread's current device.
"""

import ctypes
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Final

import torch

CAPTURE_MODE_RELAXED: Final = 2
CAPTURE_MODE_SETTERS: Final = {
    "libcuda.so.1": "cuThreadExchangeStreamCaptureMode",
    "libamdhip64.so": "hipThreadExchangeStreamCaptureMode",
}
Mark = torch.Event | None
"""A point in a stream; None on a CPU."""


def new_stream(device: torch.device) -> torch.Stream:
    """A side stream of an accelerator."""
    stream: torch.Stream = torch.get_device_module(device).Stream(device)
    return stream


def current_stream(device: torch.device) -> torch.Stream:
    """This thread's current stream on an accelerator."""
    stream: torch.Stream = torch.get_device_module(device).current_stream(device)
    return stream


def mark(device: torch.device) -> Mark:
    """The point after everything that this thread's current stream has queued on the device."""
    return None if device.type == "cpu" else current_stream(device).record_event()


def timed_mark(device: torch.device) -> torch.Event:
    """A mark on an accelerator that records when the device reaches it."""
    return current_stream(device).record_event(torch.get_device_module(device).Event(enable_timing=True))


def adopt(stream: torch.Stream | None) -> None:
    """Make this stream and its device current in one of Holdfast's own threads, for the rest of its life.

    A new thread is on device 0. Even restoring that device at the end of a `with` block would create a context on it.
    """
    if stream is not None:
        torch.accelerator.set_device_index(stream.device)
        torch.accelerator.set_stream(stream)


@contextmanager
def using(stream: torch.Stream) -> Iterator[None]:
    """Make this stream and its device current for the block, in any thread.

    Unlike `with stream`, this creates no context on the device that it returns to.
    """
    with torch.accelerator.device_index(stream.device.index):
        previous = torch.accelerator.current_stream()
        torch.accelerator.set_stream(stream)
        try:
            yield
        finally:
            torch.accelerator.set_stream(previous)


def used_here(tensor: torch.Tensor) -> torch.Tensor:
    """Keep the allocator from reusing a tensor of another stream before the current stream has finished with it."""
    if tensor.device.type != "cpu":
        tensor.record_stream(current_stream(tensor.device))
    return tensor


def polling_thread(name: str, device: torch.device) -> ThreadPoolExecutor:
    """Return one thread for work that waits for the device."""
    return ThreadPoolExecutor(1, name, prepare_polling_thread, (device,))


def prepare_polling_thread(device: torch.device) -> None:
    """Keep this thread's queries from creating a context on GPU 0, and from invalidating a CUDA graph capture."""
    if device.type == "cpu":
        return
    torch.accelerator.set_device_index(device)
    for library, function in CAPTURE_MODE_SETTERS.items():
        with suppress(OSError, AttributeError):  # this process uses another driver
            ctypes.CDLL(library, os.RTLD_NOLOAD)[function](ctypes.byref(ctypes.c_int(CAPTURE_MODE_RELAXED)))
