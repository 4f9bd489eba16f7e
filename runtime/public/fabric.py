"""Fault tolerance for training loops that use Lightning Fabric. Start the script with `holdfast run`."""

from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any, Literal

from holdfast.proto.recovery.interval import marks_default
from holdfast.runtime.base.compat import features
from holdfast.runtime.protect.api import Protected
from holdfast.runtime.protect.assembly import start_loop
from holdfast.runtime.protect.data.introspection import is_fabrics
from holdfast.runtime.protect.data.numbered_batches import NumberedBatches, Steps
from holdfast.runtime.protect.frameworks.lightning.table import LIGHTNING_PACKAGES
from holdfast.runtime.protect.loop import ProtectedLoop
from holdfast.runtime.protect.refusal import refuse_unless_supported
from holdfast.runtime.protect.snapshot.checkpointing import CheckpointRequest
from holdfast.runtime.protect.state.objects import labelled


@marks_default("every")
def protect(
    fabric: Any, *objects: Any, every: int | Literal["auto"] = 1, skip_nonfinite: bool = False, **named: Any
) -> Protected:
    """Protect a Fabric training loop, so that it resumes at the last committed step after a failure.

    Call this once, after `fabric.setup()`. Checkpoints have the model's own parameter names.

    Example:
        ```python
        model, optimizer = fabric.setup(model, optimizer)
        run = holdfast.fabric.protect(fabric, model, optimizer, scheduler)
        for step, batch in run.batches(fabric.setup_dataloaders(loader), until=10_000):
            fabric.backward(loss_of(model, batch))
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        ```

    Args:
        fabric: The Fabric that set up the objects. Its gradient scaler is protected too, if it has one.
        *objects: The modules and optimizers that it returned, and other objects as for holdfast.protect().
        every: Steps between snapshots, or "auto". See `holdfast.protect()`.
        skip_nonfinite: Skip updates that make the state non-finite, as for holdfast.protect().
        **named: Additional objects by name, and the `checkpoint_*` arguments of holdfast.protect().

    Returns:
        The handle for the training loop.

    Raises:
        ConfigError: As for holdfast.protect().
    """
    is_standalone = any(kind.__module__.startswith("lightning_fabric.") for kind in type(fabric).__mro__)
    refuse_unless_supported(
        features.FRAMEWORK_LOOP, LIGHTNING_PACKAGES["lightning_fabric" if is_standalone else "lightning.fabric"]
    )
    disk = CheckpointRequest.taken_from(named)
    scaler = getattr(fabric.strategy.precision, "scaler", None)
    given = [*objects, *([] if scaler is None else [scaler])]
    kept = labelled(map(_unwrapped, given)) | {name: _unwrapped(one) for name, one in named.items()}
    loop_class = partial(_FabricLoop, fabric)
    loop = start_loop(kept, every=every, by_script=True, disk=disk, skip=skip_nonfinite, loop_class=loop_class)
    loop.cover(*given, *named.values())
    return Protected(loop)


def _unwrapped(thing: Any) -> Any:
    """The optimizer inside Fabric's wrapper, or the module as the strategy has wrapped it."""
    if is_fabrics(thing, "_FabricModule"):
        return thing._forward_module
    return thing.optimizer if is_fabrics(thing, "_FabricOptimizer") else thing


class _FabricLoop(ProtectedLoop):
    """Reads the DataLoader inside Fabric's wrapper, so that a restart skips the used batches without loading them."""

    def __init__(self, fabric: Any, **parts: Any) -> None:
        super().__init__(**parts)
        self.fabric = fabric

    def batches(self, loader: Any, until: int | None = None) -> Iterator[tuple[int, Any]]:
        """See Protected.batches()."""
        if not is_fabrics(loader, "_FabricDataLoader"):
            return super().batches(loader, until)
        self._unwraps_loader = True
        batches = super().batches(loader._dataloader, until)
        if loader.device is None:
            return batches
        numbered = NumberedBatches(self._on_device(batches), loader, until, self._left.defer)
        self._scope.steps = numbered
        return numbered

    def _on_device(self, batches: Iterable[tuple[int, Any]]) -> Steps:
        for step, batch in batches:
            yield step, self.fabric.to_device(batch)


__all__ = ["protect"]
