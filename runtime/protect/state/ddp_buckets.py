"""DDP gradient buckets that depend only on the model, not on how long the process has run.

DistributedDataParallel starts with a single bucket and rebuilds its buckets once, after the first step of a process.
With three or more ranks the order of additions depends on the buckets, so a process that resumes at step 9 would sum
that step differently from one that started at step 0. This module triggers the rebuild before the first step, with the
parameters in reverse order of registration, which approximates the order of the backward pass. The buckets have the
sizes that the user configured, and torch does not rebuild them again.

The all-reduce therefore overlaps best if layers are registered in forward order. With a stateful communication hook,
DDP keeps its single bucket, whose all-reduce does not overlap the backward pass.
"""

from torch.distributed import ProcessGroup
from torch.nn.parallel import DistributedDataParallel

from ...base import torch_compat
from . import differences


def fix_buckets(ddp: DistributedDataParallel) -> None:
    """Give `ddp` its final buckets. Collective: all ranks of its process group must call it."""
    if not torch_compat.has_buckets(ddp):
        return
    if ddp.find_unused_parameters and not ddp.static_graph:
        return  # The initial buckets already have the configured size, and torch never rebuilds them.
    if any(not isinstance(state, (type(None), ProcessGroup)) for state in torch_compat.comm_hook_states(ddp)):
        # A hook stores its state per bucket, also in checkpoints, and PowerSGD on gloo hangs with several buckets.
        torch_compat.freeze_buckets(ddp)
        differences.note("DDP keeps its initial gradient bucket, because its communication hook has state")
        return
    if ddp.process_group.size() > 2:
        differences.note("DDP's gradient buckets are fixed, so three or more ranks add gradients in another order")
    torch_compat.rebuild_buckets(ddp)
