"""Which exceptions --skip-bad-steps may skip, and when skipped updates mean that a job is not training. No I/O."""

import re
from typing import Final

from torch.distributed import DistError

from holdfast.proto.errors import DeviceFault, HoldfastError, is_device_error, with_causes
from holdfast.proto.lost_peer import is_broken_connection

_BATCH_MESSAGE: Final = re.compile(r"device-side assert|out of memory|_STATUS_ALLOC_FAILED")
MIN_SCALE: Final = 2.0**-14
"""The smallest normal float16. A dynamic loss scale below it has collapsed: no overflow explains that."""
LONG_RUN: Final = 20
"""A dynamic scale needs fewer skipped updates than this to fall from its initial value to 1."""
_ADVICE: Final = "see docs/guides/bad-steps.md"
NEVER_UPDATED: Final = f"every update was skipped, so the model has not been trained ({_ADVICE})"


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


def skip_warning(step: int, in_a_row: int) -> str:
    """The warning after `step`, if the run of skipped updates has become long or has doubled. Otherwise empty."""
    multiple, rest = divmod(in_a_row, LONG_RUN)
    if rest or multiple.bit_count() != 1:
        return ""
    return f"the last {in_a_row} updates up to step {step} were skipped, so the model is not learning ({_ADVICE})"


def collapse(step: int, scale: float) -> str:
    """Why the job must end, given its dynamic loss scale after `step`. Empty if it need not."""
    if scale >= MIN_SCALE:
        return ""
    return (
        f"the loss scale has collapsed to {scale:.1e} in step {step}: the gradients are not finite at any scale; fix "
        f"the model or train in bfloat16, and resume from a checkpoint before the skipped steps ({_ADVICE})"
    )
