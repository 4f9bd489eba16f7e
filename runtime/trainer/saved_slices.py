"""Lets a resumed job keep the `tensor_slices` of its checkpoint, on which its rounding depends."""

from contextlib import suppress
from dataclasses import replace

from holdfast.ckpt.saver.step_selection import committed_steps, folder_of
from holdfast.ckpt.universal.errors import CheckpointError
from holdfast.ckpt.universal.open import open_checkpoint
from holdfast.proto.errors import ConfigError

from ..base.rank.config import Identity
from ..base.recovery.remap import Old
from ..base.repeat import setup
from .config import TrainerConfig
from .model.slices.plan import has_own_plan


def with_saved_slices(config: TrainerConfig, identity: Identity, trainer: int) -> TrainerConfig:
    """Return `config` with the checkpoint's slices, unless the script sets its own or cannot use them."""
    if config.tensor_slices is not None or config.model is None or not identity.resume:
        return config
    if config.tensor_plan is None and not has_own_plan(config.model):
        return config
    key = f"the saved slices of trainer {trainer}"
    slices = setup.recalled(key) or _read_slices(identity, trainer)
    setup.remember(key, slices)
    try:
        adopted = replace(config, tensor_slices=slices)
        adopted.with_zero(identity.zero, identity.recovery)
    except ConfigError:  # The report of the resume lists the difference.
        return config
    return config if identity.recovery == "neighbours+" else adopted


def _read_slices(identity: Identity, trainer: int) -> int:
    """Returns 1 for a foreign or unreadable checkpoint, which the restore deals with."""
    if trainer == 1:
        with suppress(CheckpointError, ConfigError):
            return _slices_of(identity.resume.partition(":")[2])
    if identity.checkpoints and (trainer > 1 or identity.incarnation):  # The job may have pruned its first checkpoint.
        folder = folder_of(identity.checkpoints, trainer)
        with suppress(CheckpointError, ConfigError):
            if steps := committed_steps(folder):
                return _slices_of(str(steps[max(steps)]))
    return 1


def _slices_of(path: str) -> int:
    return Old.of(open_checkpoint(path)).first.get("tensor_slices", 1)
