"""Lists the non-weight files that the reader of a framework's folder found damaged. No I/O."""

from __future__ import annotations

from ..model import Checkpoint


def damaged_files(checkpoint: Checkpoint) -> dict[str, str]:
    """Map each damaged file to a description of the damage."""
    source = checkpoint.metadata.get("source")
    damaged = source.get("damaged") if checkpoint.foreign and isinstance(source, dict) else None
    return {str(file): str(reason) for file, reason in damaged.items()} if isinstance(damaged, dict) else {}
