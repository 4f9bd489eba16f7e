"""What has a state and was not given to protect(): after a failure it would begin anew, and nobody would notice.

Looks at what is alive at a job's first commit. Not here: what is made later, and a model's average, which is a module
like any other.
"""

from __future__ import annotations

import gc
from collections.abc import Collection, Iterator
from typing import Any

from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from ..ties import living
from .state import bare


def overlooked(given: Collection[Any]) -> list[str]:
    """Classes of the optimizers, schedulers and scalers that neither are `given` nor belong to something that is."""
    gc.collect()  # a scheduler and its optimizer know each other: those that the script has dropped may still be there
    kept = {id(part) for thing in given for part in (thing, *_parts(thing))}
    found = [thing for kind in (Optimizer, LRScheduler, GradScaler) for thing in living(kind) if id(thing) not in kept]
    return sorted(type(thing).__name__ for thing in found if not isinstance(thing, GradScaler) or thing.is_enabled())


def _parts(thing: Any) -> Iterator[Any]:
    """Of an object of the user's all that it has; of a scheduler those that it is made of, but not its optimizer."""
    if isinstance(thing, Optimizer):
        yield bare(thing)
        return
    for value in getattr(thing, "__dict__", {}).values():
        for part in value if type(value) in (list, tuple) else (value,):
            if isinstance(part, LRScheduler):
                yield from (part, *_parts(part))
            elif not isinstance(thing, LRScheduler):
                yield part
