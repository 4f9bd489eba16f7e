"""The counters of Lightning's fit loop: restoring them, and moving them to where a new launch continues."""

import copy
from collections.abc import Mapping
from typing import Any

from ...data.epoch_loader import Epochs


def restore_counters(loop: Any, progress: Mapping[str, Any]) -> None:
    """Restore the counters but not the inner loops' restart flags, which serve checkpoints taken at any moment."""
    loop.epoch_progress.load_state_dict(progress["epochs"])
    loop.epoch_loop.load_state_dict(progress["loops"])
    inner = [part for part in vars(loop.epoch_loop).values() if hasattr(part, "restarting")]
    for part in (loop.epoch_loop, *inner):
        end_restart(part)
    batches = loop.epoch_loop.batch_progress  # An earlier release has committed after it fetched the next batch.
    batches.total.reset_on_restart()
    batches.current.reset_on_restart()
    batches.is_last_batch = False


def end_restart(loop: Any) -> None:
    """Clear the flags that a loop has after it has loaded a state. Lightning 2.4 has only one."""
    loop._restarting = False
    if hasattr(loop, "on_iteration_done"):
        loop.on_iteration_done()


def has_ended_epoch(progress: Mapping[str, Any]) -> bool:
    """Whether the hooks for the end of the last epoch have run. Earlier releases have not stored that directly."""
    epochs = progress["epochs"]["current"]
    return bool(epochs["processed"] >= epochs["started"] > 0)


def has_used_all_batches(progress: Mapping[str, Any], batch_count: float) -> bool:
    """Whether that epoch has ended with its data, as opposed to a stop or max_steps."""
    batches = progress["loops"]["batch_progress"]
    return bool(batches["is_last_batch"] or batches["current"]["completed"] >= batch_count)


def may_be_complete(checkpoint: Mapping[str, Any], trainer: Any) -> bool:
    """Whether one of Lightning's own checkpoints is from the last step or the last epoch."""
    epochs = checkpoint.get("epoch", 0) + 1
    return bool(0 <= trainer.max_steps <= checkpoint.get("global_step", 0) or 0 <= trainer.max_epochs <= epochs)


def reopened(progress: Mapping[str, Any]) -> dict[str, Any]:
    """The counters from before the end of an epoch that was cut short."""
    epochs = copy.deepcopy(progress["epochs"])
    for counts in epochs.values():
        counts["processed"] -= 1
        counts["completed"] -= 1
    return {**progress, "epochs": epochs}


def follow_position(loop: Any, position: Epochs) -> None:
    """Set the counters of epochs and batches, if the position comes from a loader with other batches."""
    if position.moved:
        epoch = position.epoch
        for epochs in (loop.epoch_progress.total, loop.epoch_progress.current):
            vars(epochs).update(ready=epoch + 1, started=epoch + 1, processed=epoch, completed=epoch)
        batches = loop.epoch_loop.batch_progress.current
        vars(batches).update(dict.fromkeys(vars(batches), position.used))
