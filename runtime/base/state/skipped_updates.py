"""Decides when skipped updates deserve a warning, and when they mean that a job is not training. No I/O."""

from __future__ import annotations

from typing import Final

MIN_SCALE: Final = 2.0**-14
"""The smallest normal float16. A dynamic loss scale below it has collapsed: no overflow explains that."""
LONG_RUN: Final = 20
"""A dynamic scale needs fewer skipped updates than this to fall from its initial value to 1."""
_ADVICE: Final = "see docs/guides/bad-steps.md"
NEVER_UPDATED: Final = f"every update was skipped, so the model has not been trained ({_ADVICE})"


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
