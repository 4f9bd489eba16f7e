"""Several protected loops in one script, one after the other.

    loop 1 ends ──▶ the script continues ──▶ loop 2 releases loop 1, and joins as the script's next trainer

Each loop has its own steps, snapshots and checkpoints (launcher/coordinator/generation/trainer_sequence.py). In a
restarted script, a loop that had ended restores its final state without the other ranks, and must not train.
"""

import gc
import os
from collections.abc import Callable, Iterable
from typing import Any, ClassVar, Final
from weakref import WeakSet

from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from holdfast.proto import env
from holdfast.proto.errors import ConfigError

from ...base.rank.session import Session
from .checkpointing import CheckpointRequest

STILL_OPEN: Final = (
    "protect() was already called, and its loop has not ended: pass all modules, optimizers and other objects in one "
    "call, or call run.end() before the next one"
)
NEEDS_AGENT: Final = "a second protected training in one script needs `holdfast run`: use it instead of torchrun"
OTHER_FOLDER: Final = "a later protect() must have the checkpoint_dir of the first, or none: it gets a subfolder"


def repeats_script() -> bool:
    """Whether an earlier process of this rank has run the script: this one is a restart or a warm standby."""
    names = (env.INCARNATION, env.SETUP_ALONE, "TORCHELASTIC_RESTART_COUNT")
    return any(os.environ.get(name, "") not in ("", "0") for name in names)


class Turn:
    """One loop's place in the script."""

    _current: ClassVar[Turn | None] = None

    def __init__(self, disk: CheckpointRequest) -> None:
        """Take over from the previous loop. One that has not ended is refused by begin()."""
        self._before, self.disk = Turn._current, disk
        self.trained_with = WeakSet[Any]()
        """The optimizers, schedulers and scalers of this loop and the earlier ones, which the script may still hold."""
        self._release: Callable[[], None] | None = None
        if (before := self._before) is not None and before.session.managed and before.session.over:
            before._end()
        self.session: Session = Session.from_environment(own_loop=True)

    def begin(self, objects: Iterable[Any], release: Callable[[], None]) -> None:
        """Become the current loop. The next one calls `release`. Raises ConfigError."""
        before, self._before = self._before, None
        if before is not None and before.session.managed:
            if before._release is not None:
                raise ConfigError(STILL_OPEN)
            if self.disk.folder is not None and str(self.disk.folder) != str(before.disk.folder):
                raise ConfigError(OTHER_FOLDER)
            self.disk = before.disk
        elif before is not None and os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0") != "0":
            raise ConfigError(NEEDS_AGENT)
        known = [*objects, *(before.trained_with if before is not None and before.session.managed else ())]
        self.trained_with.update(one for one in known if isinstance(one, (Optimizer, LRScheduler, GradScaler)))
        Turn._current, self._release = self, release if self.session.managed else lambda: None

    def _end(self) -> None:
        if self._release is not None:
            self._release()
            self._release = None
            self.session.hand_over()
            gc.collect()  # The script may have dropped the model to make room for the next one.

    def may_train(self, *, has_memory: bool) -> None:
        """End the script unless this loop may run another step. `has_memory` is false in a framework's loop."""
        number = self.session.trainer
        if self._release is None:
            self.session.refuse(ConfigError(f"protected loop {number} cannot continue: a later one has started"))
        if self.session.solo:
            place = "run.memory" if has_memory else "an attribute of a callback"
            reason = f"had ended before the restart, but now continues: keep what ends it in {place}"
            self.session.refuse(ConfigError(f"protected loop {number} {reason}"))
