"""Fault tolerance for transformers.Trainer."""

import inspect
from collections.abc import Callable
from typing import Any, Literal

from transformers import Trainer

from holdfast.proto.recovery.interval import marks_default
from holdfast.runtime.protect.frameworks.driver import Settings
from holdfast.runtime.protect.frameworks.framework_state import Extra, named_extra
from holdfast.runtime.protect.frameworks.import_check import check_imports
from holdfast.runtime.protect.frameworks.transformers.integration import checked_options, protecting
from holdfast.runtime.protect.frameworks.transformers.pretrained import watch_loading

check_imports(["transformers.trainer"])
watch_loading()


@marks_default("every")
def train(
    trainer: Trainer,
    *objects: Any,
    every: int | Literal["auto"] = 1,
    extra: Extra = (),
    skip_nonfinite: bool = False,
    **options: Any,
) -> Any:
    """Run `trainer.train(**options)` so that it resumes at the last committed step after a failure.

    Start the script with `holdfast run` instead of torchrun. The modules, optimizers, schedulers and random generators
    that the trainer and its callbacks hold are protected. After a failure, callbacks receive on_train_begin again, and
    on_epoch_begin for all epochs so far.

    Example:
        ```python
        trainer = Trainer(model=model, args=arguments, train_dataset=data)
        holdfast.transformers.train(trainer)  # instead of trainer.train()
        ```

    Args:
        trainer: A transformers.Trainer, or an instance of a subclass.
        *objects: Additional objects to protect, as for holdfast.protect().
        every: Steps between snapshots, or "auto". See `holdfast.protect()`.
        extra: Additional objects as a list, or as a dictionary by name.
        skip_nonfinite: Skip updates that make the state non-finite, as for holdfast.protect().
        **options: Passed to `trainer.train()`.

    Returns:
        The result of `trainer.train()`.

    Raises:
        ConfigError: As for holdfast.protect(). Also if the training loader is not supported, or if the name of an extra
            object is already in use.
    """
    with protecting(trainer, Settings(every=every, extra=named_extra(objects, extra), skip_nonfinite=skip_nonfinite)):
        return trainer.train(**checked_options(trainer, options))


def _automatically(method: Callable[..., Any], trainer: Trainer, *given: Any, **options: Any) -> Any:
    """Run the original Trainer.train() for --protect."""
    options = dict(zip(list(inspect.signature(method).parameters)[1:], given, strict=False), **options)
    with protecting(trainer, Settings(announces=True)):
        return method(trainer, **checked_options(trainer, options))
