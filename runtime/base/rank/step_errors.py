"""Recognizes the exceptions that a sample may have caused, which --skip-bad-steps redoes and skips."""

from __future__ import annotations

import re
from typing import Final

from torch.distributed import DistError

from holdfast.proto.errors import DeviceFault, HoldfastError, is_device_error, with_causes
from holdfast.proto.lost_peer import is_broken_connection

_BATCH_MESSAGE: Final = re.compile(r"device-side assert|out of memory|_STATUS_ALLOC_FAILED")


def may_be_data(error: BaseException) -> bool:
    """Whether it is none of the errors that have their own recovery: those of devices, other ranks and Holdfast."""
    if not isinstance(error, Exception) or is_broken_connection(error):
        return False
    return not any(isinstance(one, (HoldfastError, DistError)) or is_device_error(one) for one in with_causes(error))


def may_be_batch_error(error: BaseException) -> bool:
    """Whether `error` is one of a device's errors that a sample can cause: a failed assertion, or lack of memory.

    The process cannot continue after it, so batch_watch.py reports it to the agent.
    """
    is_raised_by_torch = is_device_error(error) and not isinstance(error, DeviceFault)
    return is_raised_by_torch and _BATCH_MESSAGE.search(str(error).strip().partition("\n")[0]) is not None
