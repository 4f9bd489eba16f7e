"""The files that a job's checkpoints carry for their model folders: the tokenizer, and a model's own code.

a rank saves them (runtime/base/state/tokenizer.py) ──▶ the host's private folder ──▶ companions() ──▶ each checkpoint
"""

import contextlib
from pathlib import Path

from ..remote.location import Place
from ..universal.errors import CheckpointError
from ..universal.file_kinds import kinds_of
from ..universal.model import safe_path
from ..universal.open import open_checkpoint
from ..universal.read import Reader
from .step_selection import committed_steps


def companions(saved: Path | None, checkpoints: Place) -> dict[str, bytes]:
    """The files that a rank has put into `saved`, or else those of the last checkpoint on a file system."""
    if saved is None:
        return {}
    with contextlib.suppress(OSError, CheckpointError):  # A checkpoint is worth more than these files.
        if paths := [path for path in sorted(saved.rglob("*")) if path.is_file()]:
            files = {path.relative_to(saved).as_posix(): path.read_bytes() for path in paths}
            return {name: data for name, data in files.items() if safe_path(name)}
        for last in committed_steps(checkpoints, newest=1).values() if isinstance(checkpoints, Path) else ():
            if (last / "state" / "opaque").is_dir():
                with Reader(open_checkpoint(last)) as reader:
                    kinds = kinds_of(reader.checkpoint.opaque)
                    return {name: bytes(reader.opaque(name)) for name, kind in kinds.items() if kind == "companion"}
    return {}
