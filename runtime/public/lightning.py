"""Fault tolerance for Lightning's Trainer."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Literal

from holdfast.proto.recovery.interval import marks_default
from holdfast.runtime.protect.frameworks.driver import Settings
from holdfast.runtime.protect.frameworks.framework_state import Extra, named_extra
from holdfast.runtime.protect.frameworks.import_check import check_imports
from holdfast.runtime.protect.frameworks.lightning.integration import protecting

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer

check_imports(["lightning", "pytorch_lightning"])


@marks_default("every")
def fit(
    trainer: Trainer,
    module: LightningModule,
    *loaders: Any,
    every: int | Literal["auto"] = 1,
    extra: Extra = (),
    checkpoint_hooks: bool = True,
    skip_nonfinite: bool = False,
    **options: Any,
) -> None:
    """Run `trainer.fit(module, *loaders, **options)` so that it resumes at the last committed step after a failure.

    Start the script with `holdfast run` instead of torchrun. The modules, optimizers and random generators that the
    callbacks hold are protected, and so is whatever the module and the callbacks add in on_save_checkpoint(). So are
    the module's torchmetrics, up to 1 MiB, and the training means of `self.log(on_epoch=True)`.

    Example:
        ```python
        trainer = lightning.Trainer(max_epochs=3, devices=2, accelerator="cpu")
        holdfast.lightning.fit(trainer, module, loader)  # instead of trainer.fit(module, loader)
        ```

    Args:
        trainer: A Trainer of lightning or pytorch_lightning.
        module: The module to train.
        *loaders: Passed to `trainer.fit()`.
        every: Steps between snapshots, or "auto". See `holdfast.protect()`.
        extra: Additional objects to protect, as for holdfast.protect(): a list, or a dictionary by name.
        checkpoint_hooks: Whether to call on_save_checkpoint() for snapshots. Turn it off for hooks that write files.
        skip_nonfinite: Skip updates that make the state non-finite, as for holdfast.protect().
        **options: Passed to `trainer.fit()`.

    Raises:
        ConfigError: As for holdfast.protect(). Also if there are several training loaders, or if the name of an extra
            object is already in use.
    """
    settings = Settings(every=every, extra=named_extra((), extra), skip_nonfinite=skip_nonfinite)
    with protecting(trainer, settings, calls_hooks=checkpoint_hooks):
        trainer.fit(module, *loaders, **options)


def _automatically(method: Callable[..., Any], trainer: Trainer, *given: Any, **options: Any) -> Any:
    """Run the original Trainer.fit() for --protect."""
    with protecting(trainer, Settings(announces=True)):
        return method(trainer, *given, **options)
