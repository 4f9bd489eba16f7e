"""The files beside the weights that the reader of a framework's folder found damaged. Pure."""

from __future__ import annotations

from ..model import Checkpoint


def damaged_files(checkpoint: Checkpoint) -> dict[str, str]:
    """Each damaged file with what is wrong with it."""
    source = checkpoint.metadata.get("source")
    damaged = source.get("damaged") if checkpoint.foreign and isinstance(source, dict) else None
    return {str(file): str(reason) for file, reason in damaged.items()} if isinstance(damaged, dict) else {}
