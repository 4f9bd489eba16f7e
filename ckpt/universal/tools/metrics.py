"""Looks up the step and the metrics that a checkpoint records, for `merge` and `prune`. No I/O."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from ..model import Checkpoint

_TRAINER_STEPS: Final = ("trainer.step", "trainer.global_step", "trainer.global_steps")
_VALIDATION_LOSSES: Final = ("validation_loss", "eval_loss", "val_loss")
_CLIENT_STEPS: Final = ("client.global_step", "client.step")


def metric_of(checkpoint: Checkpoint, key: str) -> float | None:
    """The number at a dotted path of the metadata. The prefix "trainer." may be left out."""
    found = _lookup(checkpoint.metadata, key)
    return _lookup(_scores(checkpoint), key.removeprefix("trainer.")) if found is None else found


def _scores(checkpoint: Checkpoint) -> dict[str, Any]:
    """The topic "trainer", with the metrics of a Holdfast job under their own names."""
    trainer = checkpoint.topic("trainer")
    logged = trainer.get("metrics")
    named = {str(trainer.get("metric_is")): trainer.get("metric"), **(logged if isinstance(logged, Mapping) else {})}
    return {**trainer, **{name: value for name, value in named.items() if value is not None}}


def validation_loss_name(checkpoints: Sequence[Checkpoint]) -> str:
    """The first of the usual names of a validation loss that any of the checkpoints records, or ""."""
    return next((key for key in _VALIDATION_LOSSES for one in checkpoints if metric_of(one, key) is not None), "")


def _lookup(value: Any, key: str) -> float | None:
    """A metric's own name may contain dots, so every way to split `key` is tried."""
    if not isinstance(value, Mapping):
        return None
    if type(value.get(key)) in (int, float):
        return float(value[key])
    inner = (_lookup(value.get(key[:at]), key[at + 1 :]) for at, char in enumerate(key) if char == ".")
    return next((number for number in inner if number is not None), None)


def step_of(checkpoint: Checkpoint) -> float | None:
    """The trainer's step, or else the optimizer's, or else the one that a script saved beside its weights."""
    trainer, client = ([_lookup(checkpoint.metadata, key) for key in keys] for keys in (_TRAINER_STEPS, _CLIENT_STEPS))
    candidates = [*trainer, max(checkpoint.steps.values(), default=None), *client]
    return next((float(step) for step in candidates if step is not None), None)


def available(checkpoint: Checkpoint) -> str:
    """Advice for a user whose metric was not found: the metrics that the checkpoint does record."""
    trainer = _scores(checkpoint)
    earlier = trainer.get("last_logged")
    names = [str(name) for name, value in trainer.items() if type(value) in (int, float)]
    if "job" in trainer:  # the other numbers of a Holdfast job are its settings
        logged = trainer.get("metrics")
        names = [name for name in names if name in ("loss", "validation_loss") or name in (logged or ())]
    text = f"--metric can be one of {', '.join(names)}" if names else "it records no metrics for its step"
    if isinstance(earlier, Mapping) and earlier:
        text += f"; logged at an earlier step only: {', '.join(f'last_logged.{name}' for name in earlier)}"
    if trainer.get("metric_is") == "validation_loss" and trainer.get("metric") is None:
        text += "; --checkpoint-every must be a multiple of validate_every"
    return text
