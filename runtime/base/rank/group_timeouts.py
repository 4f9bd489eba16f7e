"""Reads the timeouts that a script or its framework has chosen for its process groups.

torch does not record whether a timeout was passed, so one that equals a default counts as not chosen. That holds for
any backend: transformers, Lightning and DeepSpeed pass gloo's default to NCCL, and Megatron passes NCCL's to gloo.
"""

import math
from typing import Final

from .. import torch_compat

DEFAULTS_S: Final = (600, 1800)
"""Those of NCCL and of the other backends. torch's CPU build does not define the first."""


def chosen_s(timeout_s: float) -> int:
    """The timeout in whole seconds, or 0 if it is a default."""
    return 0 if timeout_s in DEFAULTS_S else max(0, math.ceil(timeout_s))


def longest_chosen_s() -> int:
    """The longest timeout that was chosen for a group of this process, or 0. Training thread only."""
    return max((chosen_s(timeout.total_seconds()) for timeout in torch_compat.group_timeouts()), default=0)
