"""The warning for a training that --protect does not cover: what a failure does, and which lines would protect it."""

from collections.abc import Collection
from typing import Final

_LOOP: Final = ("for epoch in run.epochs(EPOCHS):", "    for step, batch in run.batches(loader):")
_FABRIC: Final = ("import holdfast.fabric", "run = holdfast.fabric.protect(fabric, model, optimizer, scheduler)")
_CALLS: Final = {
    "accelerate": ("import holdfast.accelerate", "run = holdfast.accelerate.protect(accelerator)  # after prepare()"),
    "lightning.fabric": _FABRIC,
    "lightning_fabric": _FABRIC,
    "deepspeed": ("import holdfast", "run = holdfast.protect(engine)"),
    "megatron": ("import holdfast", "run = holdfast.protect(*model_chunks, optimizer, scheduler)"),
}
"""By the package that steps the optimizer. The first ones may wrap the others."""
_PLAIN: Final = ("import holdfast", "run = holdfast.protect(model, optimizer, scheduler)  # and all other state")


def after_failure(restarts_left: int) -> str:
    """What a failure does to an unprotected job, for which --max-restarts has torchrun's meaning and default."""
    if restarts_left <= 0:
        return "a failure ends the job, as under torchrun"
    return "a failure starts the script again without its state, as under torchrun"


def lines_to_add(callers: Collection[str]) -> str:
    """The indented lines for a loop whose optimizer is stepped through these modules."""
    for package, call in _CALLS.items():
        if any(f"{module}.".startswith(f"{package}.") for module in callers):
            return _indented(call)
    return _indented(_PLAIN)


def _indented(call: Collection[str]) -> str:
    return "".join(f"\n    {line}" for line in (*call, *_LOOP))
