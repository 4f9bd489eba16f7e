"""Keeps a job in the form of the checkpoint that it resumes from, if that was written without declared stages.

Such a checkpoint has the ranks' own names, or their separate parts (ckpt/model_parts.py). The job then ignores its
declaration. Invariant: all processes of a job decide alike, because its later checkpoints have the same form.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from holdfast.ckpt.model_parts import BY_RANK
from holdfast.ckpt.saver.step_selection import committed_steps, folder_of
from holdfast.ckpt.universal.accounting import is_of_job
from holdfast.ckpt.universal.errors import CheckpointError
from holdfast.ckpt.universal.model import Checkpoint
from holdfast.ckpt.universal.open import open_checkpoint

from ...base.rank.config import Identity
from ...base.recovery.remap import Old
from ...base.repeat.setup import recalled, remember
from .stages import PIPELINE, SEPARATE

_KEY: Final = "the resumed checkpoint has no stages"
_REASON: Final = "its checkpoint was written without stages: start a new job to change that"


def as_resumed(objects: Mapping[str, Any], identity: Identity) -> dict[str, Any]:
    """Return a resumed job's objects without their Pipeline, if it must continue without it."""
    lacks_stages = recalled(_KEY)
    if lacks_stages is None:
        checkpoint = next(_checkpoints(identity), None)
        lacks_stages = checkpoint is not None and _lacks_stages(checkpoint, objects[PIPELINE].place.count)
        remember(_KEY, lacks_stages)
    if not lacks_stages:
        return dict(objects)
    plain = {name: value for name, value in objects.items() if name != PIPELINE}
    return plain | ({SEPARATE: _REASON} if objects[PIPELINE].place.count > 1 else {})


def _checkpoints(identity: Identity) -> Iterator[Checkpoint]:
    """The one that the job has started from, then its newest. The restore reports why one cannot be opened."""
    with suppress(CheckpointError):
        yield open_checkpoint(identity.resume.partition(":")[2])
    if identity.incarnation and identity.checkpoints:  # The first may have been pruned.
        folder = folder_of(identity.checkpoints, 1)
        with suppress(CheckpointError):
            yield from map(open_checkpoint, committed_steps(folder, newest=1).values())


def _lacks_stages(checkpoint: Checkpoint, count: int) -> bool:
    """A checkpoint of one model also fits several stages, so those keep their declaration."""
    if not is_of_job(checkpoint):
        return False
    old = Old.of(checkpoint)
    if old.by_trainer or any("pipeline" in metadata for metadata in old.slots.values()):
        return False
    return count == 1 or bool(checkpoint.topic("trainer").get(BY_RANK))
