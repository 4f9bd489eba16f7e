"""How far the run that wrote a checkpoint had come, whichever framework it used.

The launcher takes the step from here, and the ranks take the rest (runtime/recovery/foreign.py). Invariant: the results
depend only on the checkpoint, so that all of them agree.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from ..scheduler_state import position_of
from ..universal.accounting import SLOTS, framework_of
from ..universal.dtype_conversion import NUMPY
from ..universal.model import Checkpoint
from ..universal.read import Reader
from .frameworks.job_state import ranks_of
from .torch_files.objects import from_json
from .torch_files.optimizer import is_optimizer_state

_STEPS: Final = ("global_step", "global_steps", "step", "steps", "iter_num", "iteration", "iter", "completed_steps")
"""The usual names of the step among a script's own values."""
_DEPTH_MAX: Final = 3


def is_of_job(checkpoint: Checkpoint) -> bool:
    """Whether it has the complete state of the ranks of a Holdfast job."""
    return checkpoint.format == "holdfast" and bool(checkpoint.metadata.get(SLOTS))


def step_of(checkpoint: Checkpoint) -> int:
    """Return the number of completed steps: as recorded, or else as the optimizer or scheduler has counted, or 0."""
    if (recorded := _count(checkpoint, [checkpoint.metadata.get("trainer")], ("step", "global_steps"))) is not None:
        return recorded
    values = list(_dictionaries(checkpoint.metadata.get("client")))
    unmatched = [state for one in values if is_optimizer_state(one) for state in one["state"].values()]
    updates = int(max(checkpoint.steps.values(), default=0)) or _count(checkpoint, unmatched, ("step",)) or 0
    own = _count(checkpoint, values, _STEPS)
    if own is not None and own + 1 != updates:  # Many loops save the index of their last step.
        return own
    return updates or next((position_of(state) or 0 for state in schedulers_of(checkpoint)), 0)


def samples_of(checkpoint: Checkpoint) -> int | None:
    """Return the number of samples that the run has trained on, if it is recorded."""
    trainer = [checkpoint.metadata.get("trainer")]
    size, count = (_count(checkpoint, trainer, (key,)) or 0 for key in ("microbatch_size", "microbatches"))
    return _count(checkpoint, trainer, ("global_samples",)) or size * count * step_of(checkpoint) or None


def epoch_steps_of(checkpoint: Checkpoint) -> int | None:
    """Return the number of steps in an epoch, if the counters of transformers or Lightning show it."""
    step, epochs = step_of(checkpoint), (checkpoint.metadata.get("trainer") or {}).get("epoch")
    if framework_of(checkpoint) != "lightning":
        return round(step / epochs) or None if isinstance(epochs, (int, float)) and epochs > 0 else None
    try:
        loop = checkpoint.metadata["client"]["loops"]["fit_loop"]
        current = loop["epoch_loop.automatic_optimization.optim_progress"]["optimizer"]["step"]["current"]["completed"]
        earlier = loop["epoch_progress"]["total"]["started"] - 1
        if loop["epoch_loop.batch_progress"]["is_last_batch"]:
            return int(current) or None
        return int((step - current) // earlier) or None if earlier > 0 else None
    except (LookupError, TypeError):
        return None


def schedulers_of(checkpoint: Checkpoint) -> list[dict[str, Any]]:
    """Return the state dicts of the run's learning rate schedulers."""
    metadata = checkpoint.metadata
    found = [metadata.get("scheduler"), *_dictionaries(metadata.get("client"))]
    states = [from_json(state) for state in found if position_of(state) is not None]
    if not states and is_of_job(checkpoint):
        with Reader(checkpoint) as reader:
            states = [one for one in _dictionaries(ranks_of(reader)[0]["user"]) if position_of(one) is not None]
    return states


def _dictionaries(value: Any) -> Iterator[dict[str, Any]]:
    """Yield the dictionaries in a value, outermost first, without the parts of a scheduler's state."""
    level = [value]
    for _ in range(_DEPTH_MAX):
        found = [one for one in level if isinstance(one, dict)]
        yield from found
        level = [item for one in level if isinstance(one, list) for item in one]
        level += [item for one in found if position_of(one) is None for item in one.values()]


def _count(checkpoint: Checkpoint, places: Sequence[Any], keys: Sequence[str]) -> int | None:
    """Return the first whole number under one of `keys`. It may be stored as a tensor."""
    for value in (place.get(key) for place in places if isinstance(place, Mapping) for key in keys):
        number = scalar_of(checkpoint, value["$tensor"]) if isinstance(value, dict) and "$tensor" in value else value
        if isinstance(number, (int, float)) and number >= 0 and float(number).is_integer():
            return int(number)
    return None


def scalar_of(checkpoint: Checkpoint, name: Any) -> Any:
    """Return the number in a tensor among the script's own values, or None if it is not a single number."""
    tensor = checkpoint.states.get((str(name), "opaque"))
    if tensor is None or tensor.elements != 1 or tensor.dtype not in NUMPY:
        return None
    import numpy as np

    with Reader(checkpoint) as reader:
        return np.frombuffer(reader.read(*tensor.key), NUMPY[tensor.dtype]).item()
