"""Collects the weights of a model that is too large for one rank: with ZeRO-3 or tensor parallelism.

The lowest rank requests one layer from one rank at a time, and assembles the tensors in a temporary file. The model's
own `save_pretrained()` then reads them through a mapping, whose pages the kernel can drop.
"""

from __future__ import annotations

import copy
import logging
import mmap
import os
import tempfile
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import accumulate
from typing import Final

import torch

from holdfast.proto.errors import ConfigError

from ..comm.group import Group
from ..model.split import Collected
from ..recovery.memory import Memory
from ..recovery.peer import receive_parcel, send_parcel
from ..state.owner import MODEL_STATES, Region, view_of
from ..state.placeholders import stand_in
from ..state.registered import tensors_of
from .gather_weights import WeightGatherer

log = logging.getLogger(__name__)
TRIM_S: Final = 0.02


class Spool:
    """Tensors in a temporary file without a name, which exists for as long as one of them does."""

    def __init__(self, like: Mapping[str, torch.Tensor]) -> None:
        """Raises OSError."""
        offsets = [*accumulate((-(-one.nbytes // mmap.PAGESIZE) * mmap.PAGESIZE for one in like.values()), initial=0)]
        with tempfile.TemporaryFile() as file:
            os.posix_fallocate(file.fileno(), 0, offsets[-1])  # A full disk would otherwise be a SIGBUS.
            self._memory = mmap.mmap(file.fileno(), offsets[-1])
        self.tensors = {
            name: torch.frombuffer(self._memory, dtype=one.dtype, count=one.numel(), offset=offset).view(one.shape)
            if one.numel()
            else torch.empty(one.shape, dtype=one.dtype)
            for (name, one), offset in zip(like.items(), offsets, strict=False)
        }

    def trim(self) -> None:
        """Take the pages out of this process. Their contents stay in the file."""
        self._memory.madvise(mmap.MADV_DONTNEED)


class ShardGatherer(WeightGatherer):
    """A WeightGatherer for weights of which several ranks have a part."""

    _spool: Spool | None = None
    _no_space = ""

    def _providers(self, layer: int) -> list[int]:
        engine = self._engine
        replicas = engine.plan.workers(layer)[: None if engine.config.zero == 3 else 1]
        return [member for rank in replicas for member in engine.tensor_group.members(rank)]

    def publish(self) -> None:
        """See WeightGatherer."""
        state = self._engine.state
        found = Collected(extra={name.partition(".")[2]: copy.deepcopy(one) for name, one in state.extra().items()})
        self._regions: dict[str, Region] = {}
        for entry in state.entries(gathered=True):
            layer, _, name = entry.name.partition(".")
            if entry.state in MODEL_STATES and self._layer_of.get(name) == int(layer):
                found.tensors[name] = entry.tensor.clone() if entry.early else entry.tensor
                self._regions[name] = entry.region
        self._offer(found)

    def _send(self, group: Group, found: Collected, layer: int) -> None:
        names = [name for name in found.tensors if self._layer_of[name] == layer]
        contents = found.extra, [self._regions[name] for name in names]
        send_parcel(group, group.ranks[0], contents, [(name, "weight", found.tensors[name]) for name in names])

    def collect(self) -> Collected:
        """See WeightGatherer."""
        group, own = self._group, self._published[1]
        assert group is not None
        if (spool := self._new_spool()) is None:
            return Collected()
        found = Collected({**spool.tensors})
        for layer in sorted({*self._layer_of.values()}):
            for rank in reversed(self._providers(layer)):  # The first replica's buffers come last, and stay.
                parts = [(n, t, self._regions[n]) for n, t in own.tensors.items() if self._layer_of[n] == layer]
                if rank != group.rank:
                    self._ask(group, rank, self._engine.step, layer)
                    parcel = receive_parcel(group, rank)
                    extra, regions = parcel.metadata
                    parts = [(n, t, at) for ((n, _), t), at in zip(parcel.tensors.items(), regions, strict=True)]
                    found.extra |= {path: state for path, state in extra.items() if path not in own.extra}
                for name, tensor, region in parts:
                    if name in spool.tensors:
                        (target := view_of(spool.tensors[name], region)).copy_(tensor.reshape(target.shape))
                    else:
                        found.tensors[name] = tensor
                spool.trim()
        return found

    def recall(self, memory: Memory) -> Collected:
        """See WeightGatherer."""
        if (spool := self._new_spool()) is None:
            return Collected()
        like = {name: tensor for layer in self._model.layers for name, tensor in tensors_of(layer).items()}
        found = {n: spool.tensors[n] if n in spool.tensors else t.to("cpu", copy=True) for n, t in like.items()}
        with self.reading():
            lost = memory.fill(self._engine.step, {f"{self._layer_of[n]}.{n}": t for n, t in found.items()})
        return Collected() if lost else Collected(found)

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Keep the collected weights from accumulating in this process's memory. Raises ConfigError."""
        if (spool := self._spool) is None:
            raise ConfigError(self._no_space)
        done = threading.Event()

        def trim() -> None:
            while not done.wait(TRIM_S):
                spool.trim()

        threading.Thread(target=trim, name="holdfast-trim", daemon=True).start()
        try:
            yield
        finally:
            done.set()
            spool.trim()

    def _new_spool(self) -> Spool | None:
        """A job that has trained must not fail for the sake of weights that the script may never ask for."""
        shapes, parameters = self._model.weights.shapes, self._model.parts.parameters
        like = {name: stand_in(shapes[name], one.dtype, torch.device("cpu")) for name, one in parameters.items()}
        self._spool = None
        try:
            self._spool = Spool(like)
        except OSError as error:
            self._no_space = (
                f"cannot assemble the model's {sum(one.nbytes for one in like.values()) / 1e9:.1f} GB in a temporary "
                f"file: {error}; set TMPDIR to a larger disk, or export a checkpoint with `holdfast ckpt export`"
            )
            log.warning("%s", self._no_space)
        return self._spool
