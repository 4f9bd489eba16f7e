"""A loop with Hugging Face Accelerate goes on at the last committed step after any failure.

    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    run = holdfast.accelerate.protect(accelerator)
    for step, batch in run.batches(loader, until=10_000):
        with accelerator.accumulate(model):
            accelerator.backward(loss_of(model, batch))
            optimizer.step(); scheduler.step(); optimizer.zero_grad()

What prepare() and register_for_checkpointing() were given is kept, and the gradient scaler. Start the script with
`holdfast run` instead of `accelerate launch`. Not here: DeepSpeed and Megatron-LM, whose engines own their state.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from accelerate.data_loader import DataLoaderShard
from accelerate.utils import synchronize_rng_states

from holdfast.proto.errors import ConfigError
from holdfast.runtime.script.epochs import Epochs
from holdfast.runtime.script.run import Protected, labelled
from holdfast.runtime.script.saving import CheckpointRequest

if TYPE_CHECKING:
    from accelerate import Accelerator


def protect(accelerator: Accelerator, *objects: Any, every: int = 1, **named: Any) -> ProtectedAccelerator:
    """Call it once, after prepare(). The other arguments are those of holdfast.protect(): what else to keep, and where.

    Raises ConfigError, which is one line and exit code 2 under `holdfast run`.
    """
    prepared = [
        *accelerator._models,
        *(wrapper.optimizer for wrapper in accelerator._optimizers),
        *(wrapper.scheduler for wrapper in accelerator._schedulers),
        *accelerator._custom_objects,
        *([accelerator.scaler] if accelerator.scaler is not None else []),
    ]
    disk = CheckpointRequest(named.pop("checkpoint_dir", None), named.pop("checkpoint_every", None))
    kept = {**labelled([*prepared, *objects]), **named, "accelerator": _Counter(accelerator)}
    return ProtectedAccelerator(accelerator, kept, every=every, disk=disk)


class ProtectedAccelerator(Protected):
    """A Protected whose steps are the Accelerator's: one that accumulates gradients has several batches."""

    def __init__(self, accelerator: Accelerator, objects: dict[str, Any], **options: Any) -> None:
        """See protect()."""
        self._accelerator = accelerator
        super().__init__(objects, **options)

    @property
    def batch(self) -> int:
        """See Protected. Here a batch is counted once it is used."""
        return super().batch + 1

    def batches(self, loader: Any, until: int | None = None) -> Iterator[tuple[int, Any]]:
        """(number of the step, batch), up to `until` steps in all; `loader` is one that prepare() gave.

        Goes through `loader` again and again, and on from the very next batch after a failure.
        """
        if until is None:
            self._session.refuse(ConfigError("with Accelerate run.batches(loader, until=N) needs `until`"))
        epochs = self.reads(lambda: follow(loader, self.draw_on))
        self.draw_on()
        while self.step < until:
            for batch in loader:
                yield self.step, batch
                epochs.used += 1
                if self._accelerator.sync_gradients:
                    self._commit(math.nan, keep=self._updated)  # the script may add up gradients by hand
                    if self.step == until:
                        break
            epochs.begin(epochs.epoch + 1)
        self.end()


def follow(loader: Any, draw_on: Callable[[], None]) -> Epochs:
    """Know the position in a loader that Accelerate has prepared, and set it; `draw_on` as for Epochs.

    Raises ConfigError.
    """
    if not issubclass(type(loader), DataLoaderShard):
        raise ConfigError(f"batches come from a loader that accelerator.prepare() gave, not from a {type(loader)}")
    # It would have all ranks shuffle as rank 0 does when an epoch begins; by then we have looked at the generators.
    if loader.synchronized_generator is not None:
        synchronize_rng_states(["generator"], loader.synchronized_generator)
    epochs = Epochs(loader.base_dataloader, draw_on)
    loader.base_dataloader = epochs.loader
    return epochs


class _Counter:
    """Which batch of a step it is."""

    def __init__(self, accelerator: Accelerator) -> None:
        self._accelerator = accelerator

    def state_dict(self) -> dict[str, int]:
        return {"step": self._accelerator.step}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._accelerator.step = state["step"]
