"""Pauses garbage collection during work that allocates many objects, such as opening a checkpoint.

Every few hundred allocations trigger a collection, and the objects that survive those bring on a full one.
That also scans all of torch's objects, which was measured at a quarter of a second.
Pausing blocks nothing else in the process: garbage is only collected a little later.
"""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def uncollected() -> Iterator[None]:
    """Disable garbage collection for the block, unless another thread re-enables it. Also works as a decorator."""
    was = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was:
            gc.enable()
