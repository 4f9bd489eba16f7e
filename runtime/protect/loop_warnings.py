"""Warns about a loop that is less protected than its author may think."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import torch
import torch.distributed as dist

from ..device.backend import Device
from .state import differences
from .state.objects import tensors_in
from .state.registration import OWN_NAME
from .state.script_state import ScriptState
from .state.unprotected import overlooked

UNCOMMITTED: Final = 100
"""A loop that has not committed a step after this many optimizer updates gets a warning."""
UNHOOKED: Final = 100
"""A loop on an accelerator that commits this many steps in a row without an optimizer hook gets a warning."""
NCCL_ERRORS: Final = "TORCH_NCCL_ASYNC_ERROR_HANDLING"


class LoopWarnings:
    """Observes one rank's updates and commits. Main thread only."""

    def __init__(self, state: ScriptState, device: Device, notify: Callable[[str], None]) -> None:
        self._state = state
        self._device = device
        self._notify = notify
        self.given: list[Any] = []
        """The arguments of protect(), until the search for unprotected state."""
        self._overlooked: Iterator[list[str]] = iter(())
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

    def start_search(self, modules: list[torch.nn.Module], earlier: Iterable[Any], iterator: Any) -> None:
        """Look for unprotected state, now that the script has created everything that it trains with.

        `earlier` has the objects of its earlier loops, and `iterator` is the result of run.batches() or None.
        """
        if self.given:
            loop = self._state.others[OWN_NAME]
            self._overlooked = overlooked([*self.given, *earlier], loop.memory, iterator, loop.batches)
            self.given = []
        moved = {tensor.device for tensor in tensors_in(modules)} - {*self._device.devices, torch.device("cpu")}
        if moved and (name := "the generator of a device") not in self._state.outside.names:
            self._notify(f"a module moved to {min(map(str, moved))} after protect(): move it first, to protect {name}")
            self._state.outside.names.append(name)

    def end_search(self) -> None:
        """Drop the search, which removes its hooks."""
        self._overlooked = iter(())

    def committing(self, *, restarted: bool, hooked: bool) -> None:
        """Note a commit. `restarted` marks the first one after a recovery, and `hooked` a loop with optimizer hooks."""
        state = self._state
        if others := [name for name in next(self._overlooked, ()) if name not in state.outside.names]:
            self._notify(
                f"protect() was not given {', '.join(others)}: this state resets after a failure, which changes the "
                "results"
            )
            state.outside.names += others
        if (line := differences.line()) and not restarted:
            self._notify(line)
        state.outside.look(state.restores)
        self._unhooked += 1
        if self._unhooked == UNHOOKED + 1 and hooked and self._device.device.type != "cpu":
            self._notify(
                f"no optimizer.step() was seen in {UNHOOKED} steps, so snapshots may be missing or torn. If a CUDA "
                "graph updates the weights, call run.wait_for_copy() before each replay"
            )
