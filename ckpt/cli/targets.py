"""`--to source` of `merge` and `prune`: the format that the input's own framework loads."""

from __future__ import annotations

from ..formats.registry import native_target
from ..universal.accounting import framework_of
from ..universal.errors import UsageError
from ..universal.model import Checkpoint
from .console import Console
from .transfer import HOLDFAST

_PLAIN = {"safetensors": "hf", "transformers": "hf", "torch": "torch"}


def target_spec(to: str, source: Checkpoint) -> str:
    """`to`, with "source" replaced by the format of `source`."""
    if to != "source":
        return to
    if framework_of(source) or not source.foreign:
        return native_target(source)
    if source.format not in _PLAIN:
        raise UsageError(
            f"--to source does not support the format {source.format}",
            next="pass the target format and its ranks to --to",
        )
    return _PLAIN[source.format]


def note_own_format(result: Checkpoint, spec: str, console: Console) -> None:
    """Warn that a framework's checkpoint is about to become one that the framework cannot load."""
    if spec == HOLDFAST and (framework := framework_of(result)):
        console.note(f"the result is in Holdfast's format; add --to source for one that {framework} loads")
