"""Chooses the table of saved names for an export, or for checkpoints that are compared or merged. Reads no tensor.

Invariant: checkpoints whose names and shapes already agree keep them, unless the same names mean other values.
"""

import contextlib
import math
from collections.abc import Iterator, Sequence

from ..accounting import MISREAD, SAVED_NAMES, is_private
from ..errors import MappingError
from ..model import Checkpoint
from ..read import Reader
from ..view import is_optimizer
from .conventions import CONVENTIONS
from .view import SavedNames, Table


def as_saved(reader: Reader) -> Reader:
    """Return the model under its saved names, or `reader` itself if no others are known."""
    checkpoint = reader.checkpoint
    tables = [_recorded(checkpoint)]
    config = checkpoint.topic("model_config")
    if not checkpoint.topic(MISREAD) and "quantization_config" not in config:
        tables += [
            rule.table(checkpoint) for rule in CONVENTIONS if config.get("model_type") in rule.model_types.split()
        ]
    for table in filter(None, tables):
        with contextlib.suppress(MappingError):
            return SavedNames(reader, table)
    return reader


def aligned(readers: Sequence[Reader]) -> list[Reader]:
    """Return the checkpoints under the saved names if they then have more tensors in common, otherwise unchanged."""
    best = list(readers)
    if len({bool(reader.checkpoint.topic(MISREAD)) for reader in readers}) > 1:
        views = [as_saved(reader) if reader.checkpoint.topic(MISREAD) else reader for reader in readers]
        best = max(views, best, key=common_elements)
    elif len({frozenset(shapes_of(reader.checkpoint).items()) for reader in readers}) > 1:
        for tables in _candidates([reader.checkpoint for reader in readers]):
            with contextlib.suppress(MappingError):
                views = [
                    SavedNames(reader, table) if table else reader
                    for reader, table in zip(readers, tables, strict=True)
                ]
                best = max(best, views, key=common_elements)
    return best


def _recorded(checkpoint: Checkpoint) -> Table:
    """A job's own table is incomplete if the rank that made it had only a part of the model."""
    match checkpoint.topic(SAVED_NAMES):
        case {"recipes": dict(table), "tensors": int(count)} if count >= len(shapes_of(checkpoint)):
            return table
    return {}


def _candidates(every: Sequence[Checkpoint]) -> Iterator[list[Table]]:
    """Yield a table for each checkpoint, supposing in turn that each form among them is the saved one."""
    forms = [frozenset(shapes_of(checkpoint).items()) for checkpoint in every]
    recorded: Table = next(filter(None, map(_recorded, every)), {})
    inferred: list[list[Table]] = [[rule.table(checkpoint) for checkpoint in every] for rule in CONVENTIONS]
    for tables in [[recorded] * len(every), *inferred]:
        for saved in sorted(set(forms), key=sorted):
            yield [{} if form == saved else table for form, table in zip(forms, tables, strict=True)]


def shapes_of(checkpoint: Checkpoint) -> dict[str, tuple[int, ...]]:
    """Return the shape of each parameter and buffer."""
    tensors = checkpoint.states.values()
    return {tensor.name: tensor.shape for tensor in tensors if not (is_private(tensor) or is_optimizer(tensor))}


def common_elements(readers: Sequence[Reader]) -> int:
    """Count the elements of the tensors that all checkpoints have."""
    common = set.intersection(*(set(shapes_of(reader.checkpoint).items()) for reader in readers))
    return sum(math.prod(shape) for _, shape in common)
