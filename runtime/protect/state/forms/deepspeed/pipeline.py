"""What DeepSpeed's PipelineEngine adds to an engine: numbered and tied layers, and a loader that it reads itself."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

import torch

from holdfast.proto.errors import ConfigError

from .....base.compat.features import PIPELINING
from .....base.compat.framework_tables import DEEPSPEED
from .....base.device import rng
from .....base.objects.protection import Protection
from .....base.recovery.restorable import SavedProgress
from .....base.requirements import require
from ...adapters import Implicit
from ...stage import Declaration, Stage
from .engine import is_deepspeeds


def declaration_of(engine: Any) -> Declaration | None:
    """None unless it is a PipelineEngine. Its module names each layer by its number in the complete model."""
    if not is_deepspeeds(engine, "PipelineEngine"):
        return None
    require(DEEPSPEED, PIPELINING)
    module = engine.module
    names = {}
    copies = []
    for key, tie in module.tied_comms.items():
        if engine.global_rank == tie["ranks"][0]:
            continue
        tied = tie["module"]
        for name in (*dict(tied.named_parameters()), *dict(tied.named_buffers())):
            if name in tie["weight_attr"]:
                copies.append(f"tied_modules.{key}.{name}")
            else:  # Each stage trains its own, so it belongs to the layer that uses it here.
                names[f"tied_modules.{key}.{name}"] = f"{_first_use(module, key)}.{name}"
    return Declaration(
        Stage(module, index=engine.stage_id, count=engine.num_stages, names=names),
        copies=copies,
        replica=(engine.grid.get_data_parallel_rank(), engine.grid.get_data_parallel_world_size()),
    )


def _first_use(module: Any, key: str) -> int:
    own = range(module._local_start, module._local_stop)
    return next(number for number in own if getattr(module._layer_specs[number], "key", None) == key)


class PipelineProgress(Implicit):
    """The module's count of microbatches, and the position in the loader that the engine has made of `training_data`.

    It stands in for the engine's iterator. That loader has the same order in every epoch. A restored rank reads the
    current epoch again up to its position, with the generator state from which the epoch's workers were seeded.
    """

    def __init__(self, engine: Any) -> None:
        """Raises ConfigError if the script has given the engine another loader."""
        self._engine = engine
        # The module derives its layers' seeds from both. It sets the second before each use.
        self._counters = {(id(engine.module), name) for name in ("micro_offset", "curr_layer")}
        self._read_samples = engine.train_micro_batch_size_per_gpu() * engine.dp_world_size
        self._repeating = engine.data_iterator
        self._samples = 0  # That all replicas have read in this epoch.
        self._opening: torch.Tensor | None = None  # None in the first epoch, which the setup has opened.
        self._is_behind = False
        if self._repeating is None:
            return
        if not is_deepspeeds(getattr(self._repeating, "loader", None), "DeepSpeedDataLoader"):
            raise ConfigError(
                "the position in the loader of DeepSpeed's set_dataloader() cannot be restored: pass training_data to "
                "deepspeed.initialize(), or pass each step's microbatches from run.batches() to train_batch()"
            )
        engine.data_iterator = self

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        if self._is_behind:
            self._is_behind = False
            self._read_again()
        before = torch.get_rng_state()
        epoch = self._repeating.loader.dataloader
        batch = next(self._repeating)
        if self._repeating.loader.dataloader is not epoch:
            self._opening = before
            self._samples = 0
        self._samples += self._read_samples
        return batch

    def _read_again(self) -> None:
        with rng.preserved(torch.device(self._engine.device)):
            if self._opening is not None:
                torch.set_rng_state(self._opening)
                self._repeating.data_iter = iter(self._repeating.loader)
            for _ in range(self._samples // self._read_samples):
                next(self._repeating.data_iter, None)

    def extend(self, protection: Protection) -> Protection:
        """See Implicit."""
        dataset = None if self._repeating is None else self._repeating.loader.dataset
        return replace(
            protection,
            objects=[*protection.objects, self._repeating],
            attributes={*protection.attributes, *self._counters},
            reads=lambda other: other is dataset or protection.reads(other),
        )

    def state_after(self, progress: SavedProgress) -> dict[str, Any]:
        """The state after the steps of another run."""
        engine = self._engine
        samples = progress.samples or progress.step * engine.train_batch_size()
        epoch_samples = 1 if self._repeating is None else len(self._repeating.loader) * self._read_samples
        forwards = progress.step * engine.gradient_accumulation_steps()
        return {**self.state_dict(), "samples": samples % epoch_samples, "micro_offset": forwards}

    def state_dict(self) -> dict[str, Any]:
        """A stage that reads no data stays at the first sample."""
        return {"micro_offset": self._engine.module.micro_offset, "samples": self._samples, "opening": self._opening}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Call before the first read of this process."""
        self._engine.module.micro_offset = state["micro_offset"]
        self._samples = state["samples"]
        self._opening = None if state["opening"] is None else state["opening"].cpu()
        self._is_behind = True
