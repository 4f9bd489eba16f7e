"""Thread pools with a lazy import, because importing concurrent.futures takes a tenth of a short command's time."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from concurrent.futures import ThreadPoolExecutor


def threads(count: int, name: str) -> ThreadPoolExecutor:
    """Create a pool of `count` threads, which `py-spy` and tracebacks show under `name`."""
    from concurrent.futures import ThreadPoolExecutor

    return ThreadPoolExecutor(count, thread_name_prefix=name)
