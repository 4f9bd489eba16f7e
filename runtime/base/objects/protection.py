"""A loop's declaration of the objects that its snapshots include."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch.optim import Optimizer

from ..state.owner import Entry
from .ownership import Program


@dataclass(frozen=True, slots=True, kw_only=True)
class Protection:
    """What a loop protects, and where its other state may be."""

    entries: Sequence[Entry] = ()
    objects: Sequence[Any] = ()
    """These are protected with all that they hold."""
    holders: Collection[int] = ()
    """The ids of the objects that are protected attribute by attribute."""
    attributes: Collection[tuple[int, str]] = ()
    """The attributes whose plain values are restored, each with the id of its holder. A variable's holder is None."""
    scopes: Collection[str] = ()
    """The frames whose variables are restored, as the search for state names them."""
    followed: Collection[int] = ()
    """The ids of the objects from before training that are restored with those variables."""
    follows: Callable[[Any], bool] = lambda value: False
    """Whether the parts of a value below those variables are restored."""
    memory: Mapping[str, Any] = field(default_factory=dict)
    """run.memory or trainer.memory."""
    owners: Mapping[str, Any] = field(default_factory=dict)
    """A framework's trainer and callbacks, by name. No variable of the script need lead to them."""
    program: Program = field(default_factory=Program)
    variables: bool = True
    """Whether to search the script's variables, in addition to the protected modules."""
    is_alone: bool = False
    """Whether the process runs nothing but the script, so that all of the program's modules are searched."""
    by_script: bool = False
    """Whether the script runs the optimizers and chooses what to protect. Otherwise a framework or a Trainer does."""
    reads: Callable[[Any], bool] = lambda dataset: False
    """Whether the loop's protected batches may come from a DataLoader over this dataset."""
    steps: Any = None
    """The iterator that run.batches() has returned."""
    optimizers: Sequence[Optimizer] = ()
    """Those whose state_dict() is not called, so that no snapshot has the tensors in their attributes."""
