"""Aborts the operations of torch.distributed's backends, for both APIs."""

import contextlib
import logging
import os
from collections.abc import Callable, Iterable
from concurrent.futures import as_completed
from datetime import timedelta
from functools import partial
from typing import Any, Final

import torch

from ..background import in_background

log = logging.getLogger(__name__)

ABORT_S: Final = 30.0
"""An abort waits for the queued kernels. If it takes longer, the device is stuck, and the process exits."""
_UNUSED_TAG: Final = 0x7FFF_FFFE


def abort_all[T](abort: Callable[[T], None], communicators: Iterable[T]) -> None:
    """Abort all at once, because each abort can wait for another communicator's kernel.

    Exits the process if an abort fails or takes too long, since its operations may then never end.
    """
    aborts = [in_background(partial(abort, one), "holdfast-abort") for one in communicators]
    try:
        for aborted in as_completed(aborts, ABORT_S):
            aborted.result()
    except Exception as error:
        outcome = f"taken more than {ABORT_S:.0f} s" if isinstance(error, TimeoutError) else f"failed: {error!r}"
        log.error("aborting a communicator has %s; exiting so that this rank is replaced", outcome)
        os._exit(1)


def abort_gloo(backend: Any) -> None:
    """End gloo's operations. Its abort() does nothing, but a receive that times out closes all of its connections."""
    for peer in set(range(backend.size())) - {backend.rank()}:  # the first peers may be disconnected already
        with contextlib.suppress(RuntimeError):
            backend.recv([torch.empty(1)], peer, _UNUSED_TAG).wait(timedelta(milliseconds=1))
