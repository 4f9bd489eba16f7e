"""Reads the timeouts that a script or its framework has chosen for its process groups.

torch does not record whether a timeout was passed, so one that equals the backend's default counts as not chosen.
"""

from __future__ import annotations

import math

from torch.distributed.constants import default_pg_nccl_timeout, default_pg_timeout

from .. import torch_compat


def chosen_s(backend: str, timeout_s: float) -> int:
    """The timeout in whole seconds, or 0 if it is the default of `backend`."""
    defaults = {"nccl": default_pg_nccl_timeout}
    default = defaults.get(backend) or default_pg_timeout
    return 0 if timeout_s == default.total_seconds() else max(0, math.ceil(timeout_s))


def longest_chosen_s() -> int:
    """The longest timeout that was chosen for a group of this process, or 0. Training thread only."""
    return max((chosen_s(name, timeout.total_seconds()) for name, timeout in torch_compat.group_timeouts()), default=0)
