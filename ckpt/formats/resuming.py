"""How far the run that wrote a checkpoint had come, whichever framework it used.

The launcher takes the step from here, and the ranks take the rest (runtime/foreign/present.py). Invariant: the results
depend only on the checkpoint, so that all of them agree.
"""

import re
from collections.abc import Sequence
from typing import Any, Final

from ..scheduler_state import position_of
from ..step_evidence import Counters, SavedStep, infer_step
from ..universal.accounting import framework_of, is_of_job
from ..universal.model import Checkpoint
from ..universal.read import Reader
from .frameworks.job_state import ranks_of
from .saved_values import key_of, number_in, saved_dictionaries
from .torch_files.optimizer import is_optimizer_state

_COUNTER: Final = r"((global|completed|current|cur|curr|last|next|start|train)_?)?({})(_?(num|count|idx|done|run))?"
_STEP: Final = _COUNTER.format("steps?|iters?|iterations?|itr|it")
_EPOCH: Final = _COUNTER.format("epochs?|ep")
_SETTINGS: Final = r"(^|[._])(ema|args|cfg|conf|config|hparams|hps|hyper_?parameters|opts?|options|settings)($|\.)"
"""The keys of a script's settings, in which "steps" and "epochs" are limits, and of an average with its own count."""


def saved_step(checkpoint: Checkpoint, given: str = "") -> SavedStep:
    """Return the number of completed steps. `given` is --resume-step. Raises UsageError if it is ambiguous."""
    if given and not is_of_job(checkpoint):
        return SavedStep(int(given), "--resume-step")
    if (recorded := recorded_step(checkpoint)) is not None:
        return SavedStep(recorded, "the framework's own record")
    return infer_step(_counters(checkpoint))


def recorded_step(checkpoint: Checkpoint) -> int | None:
    """Return the step that a framework has recorded, as opposed to a script."""
    return _recorded(checkpoint, ("step", "global_steps"))


def _counters(checkpoint: Checkpoint) -> Counters:
    steps: dict[str, int] = {}
    epochs: dict[str, int] = {}
    others: dict[str, int] = {}
    updates: dict[str, int] = {}
    if checkpoint.groups or checkpoint.steps:
        updates[key_of(checkpoint, "optimizer") or "optimizer"] = int(max(checkpoint.steps.values(), default=0))
    dictionaries = saved_dictionaries(checkpoint)
    for place, values in dictionaries.items():
        if is_optimizer_state(values):
            states = [state for state in values["state"].values() if isinstance(state, dict)]
            updates[place] = max((_count(checkpoint, state.get("step")) or 0 for state in states), default=0)
        elif not place or (position_of(values) is None and not re.search(_SETTINGS, place.lower())):
            for name, value in values.items():
                for pattern, found in ((_STEP, steps), (_EPOCH, epochs)):
                    if re.fullmatch(pattern, str(name).lower()) and (count := _count(checkpoint, value)) is not None:
                        found[f"{place}.{name}".removeprefix(".")] = count
                if place in ("", key_of(checkpoint, "model")) and type(value) is int and name not in {*steps, *epochs}:
                    others[str(name)] = value
    positions = {key: position_of(state) or 0 for key, state in schedulers_of(checkpoint).items()}
    return Counters(steps, epochs, updates, positions, others)


def samples_of(checkpoint: Checkpoint) -> int | None:
    """Return the number of samples that the run has trained on, if it is recorded."""
    size, count = (_recorded(checkpoint, (key,)) or 0 for key in ("microbatch_size", "microbatches"))
    return _recorded(checkpoint, ("global_samples",)) or size * count * (recorded_step(checkpoint) or 0) or None


def epoch_steps_of(checkpoint: Checkpoint) -> int | None:
    """Return the number of steps in an epoch, if the counters of transformers or Lightning show it."""
    step = recorded_step(checkpoint) or 0
    epochs = checkpoint.topic("trainer").get("epoch")
    if framework_of(checkpoint) != "lightning":
        return round(step / epochs) or None if isinstance(epochs, (int, float)) and epochs > 0 else None
    try:
        loop = checkpoint.metadata["client"]["loops"]["fit_loop"]
        current = loop["epoch_loop.automatic_optimization.optim_progress"]["optimizer"]["step"]["current"]["completed"]
        earlier = loop["epoch_progress"]["total"]["started"] - 1
        if loop["epoch_loop.batch_progress"]["is_last_batch"]:
            return int(current) or None
        return int((step - current) // earlier) or None if earlier > 0 else None
    except LookupError, TypeError:
        return None


def schedulers_of(checkpoint: Checkpoint) -> dict[str, dict[str, Any]]:
    """Return the state dicts of the run's learning rate schedulers, by their keys."""
    states = {key: state for key, state in saved_dictionaries(checkpoint).items() if key}
    if is_of_job(checkpoint) and all(position_of(state) is None for state in states.values()):
        with Reader(checkpoint) as reader:
            objects = ranks_of(reader)[0]["user"]
        states = {name: state.get("scheduler", state) for name, state in objects.items() if isinstance(state, dict)}
    return {key: state for key, state in states.items() if position_of(state) is not None}


def _recorded(checkpoint: Checkpoint, keys: Sequence[str]) -> int | None:
    counts = (_count(checkpoint, checkpoint.topic("trainer").get(key)) for key in keys)
    return next((count for count in counts if count is not None), None)


def _count(checkpoint: Checkpoint, value: Any) -> int | None:
    number = number_in(checkpoint, value)
    return int(number) if number is not None and 0 <= number < 1 << 53 and float(number).is_integer() else None
