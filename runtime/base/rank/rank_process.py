"""Tells a rank from the programs that it starts, which inherit its environment.

A rank's command may be a wrapper, so the first process that joins the job becomes the rank. The exception is a script
that is known to protect itself: another program that it starts is never the rank, even before the script has joined.
"""

import os
import sys
from typing import Final

import torch.distributed as dist

from holdfast.proto import env

_LAYOUT: Final = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE")


def may_be_rank(owner: str, parent_pid: int, script: str) -> bool:
    """Whether a process with this parent and main script may join as the rank. `owner` is HOLDFAST_OWNER."""
    pid, _, owning_script = owner.partition(":")
    return pid in ("", str(parent_pid)) or (bool(script) and script == owning_script)


def claim() -> None:
    """Make this process the rank, so that none of its descendants is."""
    os.environ[env.OWNER] = str(os.getppid())


def drop_inherited_identity() -> None:
    """In a program that a rank has started, remove the variables of that rank. The program then runs by itself."""
    script = getattr(sys.modules.get("__main__"), "__file__", None) or ""
    if may_be_rank(os.environ.get(env.OWNER, ""), os.getppid(), script and os.path.realpath(script)):
        return
    names = list(env.OF_RANK)
    if not dist.is_initialized():  # Otherwise it has a launcher or peers of its own, which these describe.
        names += [*_LAYOUT, *(name for name in os.environ if name.startswith("TORCHELASTIC_"))]
    for name in names:
        os.environ.pop(name, None)
