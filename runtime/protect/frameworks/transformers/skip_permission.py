"""Decides whether a restarted process may leave out initial weights, from what the rank's earlier processes observed.

That is right only if a snapshot exists, and if nothing reads the weights before the restore, as a callback might. Each
process watches for both, and leaves the result to the next one. Invariant: a process that skips first withdraws the
permission, so whatever makes it fail, its successor loads the weights.
"""

import contextlib
import os
from enum import IntEnum
from typing import NoReturn

import torch.distributed as dist

from holdfast.proto import env
from holdfast.proto.errors import HoldfastError

from ....base.compat.features import SKIPPED_WEIGHTS
from ....base.compat.torch_table import TORCH
from ....base.repeat import setup
from ...restart.groups.registry import ProcessGroups
from ...snapshot.sequence import repeats_script
from ...state.script_state import KEEPS_INITIAL_WEIGHTS


def is_switched_off() -> bool:
    """Whether every process must load its weights, unobserved. It must be the same on all ranks."""
    return os.environ.get(env.SKIP_LOADING) == "off" or bool(TORCH.missing(SKIPPED_WEIGHTS))


class WeightsSkipped(HoldfastError):
    """This process needs the weights that it has not loaded."""


class Vote(IntEnum):
    """What a rank's earlier processes have observed. The lowest vote of all ranks decides."""

    LOAD = 0
    NO_SNAPSHOT = 1
    """Nothing reads the weights, but a restart may have to begin with them."""
    SKIP = 2
    UNKNOWN = 3


class SkipPermission:
    """The decision about one load of weights. In a restart, all ranks must create it together."""

    def __init__(self, key: str) -> None:
        self._key = key
        self.are_used = False
        """Whether the script has read the weights."""
        self.skips = repeats_script() and self._agree()

    def _agree(self) -> bool:
        recalled = setup.recalled(self._key)
        vote = Vote.UNKNOWN if recalled is None else Vote(recalled)
        if setup.recalled(KEEPS_INITIAL_WEIGHTS):
            vote = Vote.LOAD
        groups = ProcessGroups.installed
        if groups is not None and groups.alone:
            return vote in (Vote.NO_SNAPSHOT, Vote.SKIP)  # A warm standby never starts from step 0.
        setup.remember(self._key, Vote.LOAD, at_once=True)
        votes = [Vote.LOAD.value] * dist.get_world_size()
        with contextlib.nullcontext() if groups is None else groups.unrecorded():
            dist.all_gather_object(votes, vote.value)
        return min(votes) == Vote.SKIP

    def loading(self) -> contextlib.AbstractContextManager[None]:
        """The context of the code that loads the weights, or skips them."""
        groups = ProcessGroups.installed
        return contextlib.nullcontext() if groups is None else groups.loading_weights(skips=self.skips)

    def on_use(self) -> None:
        """The script is about to read the weights. Raises WeightsSkipped."""
        self.are_used = True
        if self.skips:
            self.fail("the script reads them before training begins, unlike in its earlier run")

    def fail(self, why: str) -> NoReturn:
        """Have all ranks restarted with the weights."""
        setup.remember(self._key, Vote.LOAD, at_once=True)
        raise WeightsSkipped(f"the ranks must restart and load the initial weights, because {why}")

    def leave(self, *, has_snapshot: bool) -> None:
        """Record the observation for later processes."""
        unused = Vote.SKIP if has_snapshot else Vote.NO_SNAPSHOT
        setup.remember(self._key, Vote.LOAD if self.are_used else unused)
