"""The ties that config.json declares, and that a source has stored as two copies, as DCP and FSDP do."""

from dataclasses import replace

from .declared_ties import declared_ties
from .model import Checkpoint
from .read import Reader
from .view import blocks


def with_copies_tied(checkpoint: Checkpoint) -> Checkpoint:
    """Make the second copy of each such tie an alias, if it has the same bits and no optimizer state of its own."""
    names = {name for name, _ in checkpoint.states}
    copies = {alias: owner for alias, owner in declared_ties(checkpoint, names).items() if alias in names}
    trained = {name for group in checkpoint.groups for name in group.params}
    with Reader(checkpoint) as reader:
        tied = {alias: owner for alias, owner in copies.items() if alias not in trained and _same(reader, alias, owner)}
    if not tied:
        return checkpoint
    states = {key: tensor for key, tensor in checkpoint.states.items() if tensor.name not in tied}
    return replace(checkpoint, states=states, aliases={**checkpoint.aliases, **tied})


def _same(reader: Reader, alias: str, owner: str) -> bool:
    states = reader.checkpoint.states
    for copy in [tensor for tensor in states.values() if tensor.name == alias]:
        first = states.get((owner, copy.state))
        if first is None or (first.dtype, first.shape) != (copy.dtype, copy.shape):
            return False
        if any(bytes(reader.read(*copy.key, part)) != bytes(reader.read(*first.key, part)) for part in blocks(copy)):
            return False
    return True
