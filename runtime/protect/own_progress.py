"""Finds out whether the script has loaded a checkpoint of its own that is newer than the launch's.

    each rank: its count of updates now, against that in the launch's checkpoint ──▶ ScriptJoin.own_step
    all report the same, and nothing newer exists ──▶ the generation starts with the script's state, at that step

The coordinator decides (proto/recovery/resume_step.py). A restarted process reports again, so the script's state also
wins until the first snapshot is complete. A checkpoint that the user has named with --resume always applies, as do its
descendants and those after a rollback. So does one that a recovery has left behind the script's, because only repeating
the undone steps is sure to be exact.
"""

import contextlib
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler

from holdfast.ckpt.universal.errors import CheckpointError
from holdfast.ckpt.universal.model import Checkpoint
from holdfast.proto import env
from holdfast.proto.lineage import course_in

from ..base.rank.session import Session
from ..base.recovery.disk import Checkpoints
from ..base.recovery.remap import Old
from ..base.repeat import setup
from .state.registration import OWN_NAME
from .state.script_state import ScriptState


@dataclass(frozen=True, slots=True)
class Saved:
    """What the launch's checkpoint records about its progress."""

    step: int
    objects: Mapping[str, Any]
    """The state_dict() of each protected object, without tensors."""
    updates: int
    """The highest count in its optimizers' state."""
    undone: int
    """The highest later step that a recovery has undone, or 0."""


@dataclass(frozen=True, slots=True)
class UpdateCount:
    """A count of updates that the script's own checkpoints restore."""

    now: int
    saved: Callable[[Saved], int | None]
    """Returns None or raises KeyError if a checkpoint has no comparable count."""


@dataclass(frozen=True, slots=True)
class OwnProgress:
    """The step of the script's state, and that of the checkpoint which it supersedes. Both are 0 unless it does."""

    step: int = 0
    outdated_step: int = 0


def count_in_loop(state: ScriptState) -> UpdateCount:
    """The count of the optimizers or else of a scheduler. It applies only to a loop with one update in each step."""
    counts = [kept.get("step") for optimizer in state.optimizers for kept in optimizer.state.values()]
    numbers = [count for count in counts if type(count) is int or (type(count) is torch.Tensor and not count.dim())]
    numbers = [count for count in numbers if not getattr(count, "is_meta", False)]
    epochs = {
        name: getattr(other, "last_epoch", 0) for name, other in state.others.items() if isinstance(other, LRScheduler)
    }
    if numbers:
        return UpdateCount(max(map(int, numbers)), lambda saved: _if_complete(saved, saved.updates, epochs))
    name = next(iter(epochs), "")
    return UpdateCount(
        epochs.get(name, 0), lambda saved: _if_complete(saved, saved.objects[name]["last_epoch"], epochs)
    )


def _if_complete(saved: Saved, updates: int, epochs: Mapping[str, int]) -> int | None:
    """Only Holdfast's checkpoint has `run.memory`, and shows whether the code after an epoch of epochs() has run.

    `epochs` has each scheduler's count. One that is behind the checkpoint's shows that the script has not loaded it.
    """
    if any(now < saved.objects.get(name, {}).get("last_epoch", 0) for name, now in epochs.items()):
        return None
    loop = saved.objects[OWN_NAME]
    return updates if updates == saved.step and not loop["memory"] and loop.get("turn") is None else None


def own_progress(count: UpdateCount, checkpoints: Checkpoints, session: Session) -> OwnProgress:
    """Compare the script's state with the checkpoint that the launch resumes from."""
    if (
        count.now <= 0
        or not checkpoints.resumes
        or env.RESUME_NAMED in os.environ
        or course_in(os.environ).has_left_history
    ):
        return OwnProgress()
    key = f"updates in the checkpoint of loop {session.trainer}"
    known = setup.recalled(key)
    if known is None:
        known = _read(count, checkpoints, session)
        setup.remember(key, known, at_once=True)
    if not known:
        return OwnProgress()
    step, updates, is_copy, undone = known
    own_step = step + count.now - updates
    if own_step < step or (own_step == step and not is_copy) or step < own_step <= undone:
        return OwnProgress()
    return OwnProgress(own_step, outdated_step=step)


def _read(count: UpdateCount, checkpoints: Checkpoints, session: Session) -> list[int]:
    """The checkpoint's step, its count of updates, whether it only copies the script's, and its highest undone step.

    Empty if they are unknown, or if that training is over. A copy has no step since the script's checkpoint, so it
    lacks what a framework loads in its first step.
    """
    with contextlib.suppress(CheckpointError, KeyError):
        start = checkpoints.open_first()
        if start is not None and not session.has_successor():
            saved = _described(start)
            updates = count.saved(saved)
            position = saved.objects[OWN_NAME]["data"]
            is_copy = isinstance(position, dict) and "foreign" in position
            return [] if updates is None else [saved.step, updates, is_copy, saved.undone]
    return []


def _described(checkpoint: Checkpoint) -> Saved:
    slots = Old.of(checkpoint).slots
    updates = max(checkpoint.steps.values(), default=0)
    undone = max(slot["origin"].get("undone", 0) for slot in slots.values())
    return Saved(checkpoint.topic("trainer")["step"], slots[min(slots)]["user"], int(updates), undone)
