"""Warns about a loop that is less protected than its author may think."""

import logging
import os
from collections.abc import Callable
from typing import Final

import torch
import torch.distributed as dist

from holdfast.proto.log import terminal

from ..base.device.backend import Device
from ..base.rank.session import Session
from .state import differences
from .state.objects import tensors_in
from .state.script_state import ScriptState

UNCOMMITTED: Final = 100
"""A loop that has not committed a step after this many optimizer updates gets a warning."""
UNHOOKED: Final = 100
"""A loop on an accelerator that commits this many steps in a row without an optimizer hook gets a warning."""
NCCL_ERRORS: Final = "TORCH_NCCL_ASYNC_ERROR_HANDLING"


def notify(session: Session, text: str, level: int = logging.WARNING) -> None:
    """Print a message for the user, on rank 0 only."""
    if not session.identity.rank:
        terminal.log(level, text)


class LoopWarnings:
    """Observes one rank's updates and commits. Main thread only."""

    def __init__(self, state: ScriptState, device: Device, notify: Callable[[str], None]) -> None:
        self._state = state
        self._device = device
        self._notify = notify
        self._uncommitted = 0
        self._unhooked = 0  # Steps committed since the last update.

    def check_error_mode(self) -> None:
        """Warn if torch aborts a failed collective. It has read the mode when the script created its groups."""
        mode = os.environ.get(NCCL_ERRORS)
        if mode in ("1", "2") and dist.is_initialized() and "nccl" in dist.get_backend_config():
            self._notify(
                f"with {NCCL_ERRORS}={mode}, the GPU continues with garbage after a failed collective, which may be "
                f"snapshotted: start the job with {NCCL_ERRORS}=3"
            )

    def updating(self, *, in_loop: bool) -> None:
        """Note an optimizer update. `in_loop` means that the loop has announced its start or committed a step."""
        self._unhooked = 0
        if not in_loop:
            self._uncommitted += 1
            if self._uncommitted == UNCOMMITTED:
                self._notify(
                    f"nothing is protected: no step was committed in {UNCOMMITTED} optimizer updates. Loop over "
                    "run.batches(), or call run.commit() after each step"
                )

    def check_devices(self, modules: list[torch.nn.Module]) -> None:
        """Call at the first commit, by which the script has moved everything that it trains with."""
        moved = {tensor.device for tensor in tensors_in(modules)} - {*self._device.devices, torch.device("cpu")}
        if moved and (name := "the generator of a device") not in self._state.outside.names:
            self._notify(f"a module moved to {min(map(str, moved))} after protect(): move it first, to protect {name}")
            self._state.outside.names.append(name)

    def committing(self, *, restarted: bool, hooked: bool) -> None:
        """Note a commit. `restarted` marks the first one after a recovery, and `hooked` a loop with optimizer hooks."""
        if (line := differences.line()) and not restarted:
            self._notify(line)
        self._unhooked += 1
        if self._unhooked == UNHOOKED + 1 and hooked and self._device.device.type != "cpu":
            self._notify(
                f"no optimizer.step() was seen in {UNHOOKED} steps, so snapshots may be missing or torn. If a CUDA "
                "graph updates the weights, call run.wait_for_copy() before each replay"
            )
