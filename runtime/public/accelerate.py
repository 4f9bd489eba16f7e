"""Fault tolerance for training loops that use Hugging Face Accelerate.

Start the script with `holdfast run`, or put that before `accelerate launch`. Megatron-LM is not supported, because its
engine owns the training state.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

from holdfast.proto.errors import ConfigError
from holdfast.proto.recovery.interval import marks_default
from holdfast.runtime import registry
from holdfast.runtime.base.compat import features
from holdfast.runtime.base.compat.framework_tables import ACCELERATE
from holdfast.runtime.base.data.stream import END
from holdfast.runtime.base.device import rng
from holdfast.runtime.protect.api import Protected
from holdfast.runtime.protect.assembly import start_loop
from holdfast.runtime.protect.data.accelerate_loaders import follow, position_in
from holdfast.runtime.protect.data.epoch_loader import Epochs
from holdfast.runtime.protect.data.numbered_batches import Steps
from holdfast.runtime.protect.frameworks.ddp_wrappers import with_wrappers
from holdfast.runtime.protect.frameworks.framework_state import held_by
from holdfast.runtime.protect.loop import ProtectedLoop
from holdfast.runtime.protect.refusal import refuse_unless_supported
from holdfast.runtime.protect.snapshot.checkpointing import CheckpointRequest
from holdfast.runtime.protect.state.objects import labelled

if TYPE_CHECKING:
    from accelerate import Accelerator


@marks_default("every")
def protect(
    accelerator: Accelerator,
    *objects: Any,
    every: int | Literal["auto"] = 1,
    skip_nonfinite: bool = False,
    **named: Any,
) -> Protected:
    """Protect an Accelerate training loop, so that it resumes at the last committed step after a failure.

    Call this once, after `accelerator.prepare()`. It protects everything that was passed to `prepare()` and
    `register_for_checkpointing()`, the gradient scaler, and what the hooks of `save_state()` and `load_state()`
    refer to. With gradient accumulation, one step spans several batches.

    Example:
        ```python
        model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
        run = holdfast.accelerate.protect(accelerator)
        for step, batch in run.batches(loader, until=10_000):
            with accelerator.accumulate(model):
                accelerator.backward(loss_of(model, batch))
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
        ```

    Args:
        accelerator: The Accelerator that prepared the model, optimizer and loader.
        *objects: Additional objects to protect, as for holdfast.protect().
        every: Steps between snapshots, or "auto". See `holdfast.protect()`.
        skip_nonfinite: Skip updates that make the state non-finite, as for holdfast.protect().
        **named: Additional objects by name, and the `checkpoint_*` arguments of holdfast.protect().

    Returns:
        The handle for the training loop. Its `batches()` requires a loader returned by `prepare()`. Calling its
        `commit()` inside that loop makes the current batch the last one of the step.

    Raises:
        ConfigError: As for holdfast.protect(). Under `holdfast run`, the error is printed as one line and the job exits
            with code 2.
    """
    refuse_unless_supported(features.FRAMEWORK_LOOP, ACCELERATE)
    prepared = [
        *with_wrappers(accelerator._models, [*objects, *named.values()]),
        *(wrapper.optimizer for wrapper in accelerator._optimizers),
        *(wrapper.scheduler for wrapper in accelerator._schedulers),
        *accelerator._custom_objects,
        *([accelerator.scaler] if accelerator.scaler is not None else []),
    ]
    disk = CheckpointRequest.taken_from(named)
    kept = {**labelled([*prepared, *objects]), **named}
    kept = held_by(lambda: registry.hook_variables(_hooks_of(accelerator)), list(kept.values())) | kept
    counters = _Counter(accelerator)
    kept["accelerator"] = counters
    loop_class = partial(_AcceleratorLoop, accelerator, counters)
    loop = start_loop(kept, every=every, by_script=True, disk=disk, skip=skip_nonfinite, loop_class=loop_class)
    loop.cover(*accelerator._optimizers)
    if _hooks_of(accelerator) and not registry.has_heuristics() and loop.is_first_process:
        loop.notify("without heuristics, what save_state()'s hooks use is protected only if you pass it to protect()")
    return Protected(loop)


def _hooks_of(accelerator: Any) -> list[Any]:
    return [*accelerator._save_model_state_pre_hook.values(), *accelerator._load_model_state_pre_hook.values()]


class _AcceleratorLoop(ProtectedLoop):
    """A loop whose steps are the Accelerator's: with gradient accumulation, one step has several batches."""

    def __init__(self, accelerator: Accelerator, passes: _Counter, **parts: Any) -> None:
        self._accelerator = accelerator
        self._passes = passes
        self._epochs: Epochs | None = None
        self._in_batch = False
        self._restored_generators: Any = None
        super().__init__(**parts)

    @property
    def batch(self) -> int:
        """See Protected.batch. This loop counts a batch only once it has been used."""
        return super().batch + self._in_batch

    def _until(self, loader: Any, until: int) -> Steps:
        epochs = self._follow(loader)
        self._resume(until)
        self._counter.ends_at(until)
        while self.step < until:
            yield from self._epoch_of(loader, epochs, until)
            if self.step < until:
                epochs.begin(epochs.epoch + 1)
        self.end()

    def _rest_of_epoch(self, loader: Any) -> Steps:
        epoch, epochs = self._current_epoch(), self._follow(loader)
        if epoch < epochs.epoch:  # See ProtectedLoop.
            return
        epochs.begin(epoch)
        self._resume()
        yield from self._epoch_of(loader, epochs, None)
        self._end_epoch(epoch)

    def _steps_left(self) -> int | None:
        batches = super()._steps_left()
        return batches and -(-batches // int(self._accelerator.gradient_accumulation_steps))

    def _follow(self, loader: Any) -> Epochs:
        if self._epochs is None or self._loader is not loader:
            self._loader, self._restored_generators = loader, self.restorer.generators
            self._epochs = self.track_position(
                lambda: position_in(loader, self._restore_generators, self._device.device),
                self._accelerator.gradient_accumulation_steps,
            )
            if self.progress.position is not None:
                loader.iteration = self.epoch if self._passes.iteration is None else self._passes.iteration
        return self._epochs

    def _restore_generators(self) -> None:
        """Restore the RNG state again, because Accelerate may copy rank 0's to all ranks when an epoch begins."""
        if self._restored_generators is not None:
            rng.restore(self._restored_generators, self._device.devices)

    def _epoch_of(self, loader: Any, epochs: Epochs, until: int | None) -> Iterator[tuple[int, Any]]:
        """Iterate over the rest of the epoch, stopping early at step `until`."""
        self._passes.iteration = loader.iteration
        given = iter(loader)
        # Only this iterator follows the position: the script may also read the loader itself, for an evaluation.
        base, loader.base_dataloader = loader.base_dataloader, epochs.loader
        try:
            batch = next(given, END)
        finally:
            loader.base_dataloader = base
        if batch is END and not epochs.used:
            self._session.refuse(ConfigError(f"the loader yields no batches in epoch {epochs.epoch}"))
        if batch is END:  # Accelerate does not count an epoch that seems empty.
            loader.iteration += 1
        while batch is not END:
            step, self._in_batch = self.step, True
            if until is None:
                self._mark_possible_end()
            yield step, self.note_batch(batch)
            self._use_batch()
            if self._accelerator.sync_gradients and self.step == step:
                self._commit(math.nan, updated=self._updated)  # The script may accumulate gradients itself.
            if until is not None and self.step >= until:
                return
            batch = next(given, END)

    def commit(self, loss: float = math.nan, metrics: dict[str, float] | None = None) -> None:
        """See Protected.commit(). In a loop over batches(), the current batch becomes the last one of the step."""
        self._use_batch()
        super().commit(loss, metrics)

    def _use_batch(self) -> None:
        if self._epochs is not None and self._in_batch:
            self.batch_ends()
            self._epochs.used += 1
        self._in_batch = False


class _Counter:
    """Accelerate's counters: the batch within the step, and the pass over the loader."""

    def __init__(self, accelerator: Accelerator) -> None:
        self._accelerator = accelerator
        self.iteration: int | None = None

    def state_dict(self) -> dict[str, Any]:
        return {"step": self._accelerator.step, "iteration": self.iteration}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._accelerator.step, self.iteration = state["step"], state.get("iteration")


__all__ = ["follow", "protect"]
