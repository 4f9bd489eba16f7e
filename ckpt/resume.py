"""Opens the checkpoint that a job starts from. The converter is loaded only if it is not a Holdfast job's."""

from typing import Final

from holdfast.proto.errors import ConfigError

from .remote.location import Location, Place
from .step_evidence import SavedStep
from .universal.accounting import is_of_job
from .universal.disk import place_of
from .universal.folder_moves import is_unfinished
from .universal.lfs_hint import naming_lfs_pointers
from .universal.model import Checkpoint
from .universal.open import is_ours, open_checkpoint

DATA: Final = "data"
"""The name of the position in the data in --resume-map."""


def parse_resume_map(text: str) -> dict[str, str]:
    """Parse --resume-map. Raises ConfigError."""
    pairs = [[word.strip() for word in pair.split("=")] for pair in text.split(",") if text]
    if not all(len(pair) == 2 and all(pair) for pair in pairs) or len({pair[0] for pair in pairs}) < len(pairs):
        raise ConfigError(f"--resume-map must be NAME=KEY,NAME=KEY with each name once, got {text!r}")
    return {pair[0]: pair[1] for pair in pairs}


def open_start(path: Place | str) -> Checkpoint:
    """Open a checkpoint in any supported format. Raises CheckpointError."""
    place = place_of(path)
    if isinstance(place, Location):
        if is_ours(place):
            return open_checkpoint(place)
    elif not (is_unfinished(place) or is_unfinished(place.parent)):
        with naming_lfs_pointers([place]):
            if is_ours(place):
                return open_checkpoint(place)
    from .formats.registry import open_any

    return open_any(place)


def start_step(checkpoint: Checkpoint, given: str = "") -> SavedStep:
    """Return the number of completed steps. `given` is --resume-step. Raises UsageError if it is ambiguous."""
    if is_of_job(checkpoint) and type(step := checkpoint.topic("trainer").get("step")) is int and step >= 0:
        return SavedStep(step, "the framework's own record")
    from .formats.resuming import saved_step

    return saved_step(checkpoint, given)
