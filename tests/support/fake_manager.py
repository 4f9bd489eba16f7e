"""A fake snapshot manager client for the checkpoint saver, backed by real buffers that the test fills."""

import contextlib
import os
import time
from collections.abc import Mapping
from typing import Any

import numpy as np

from holdfast.ckpt.memory import metadata as blob
from holdfast.ckpt.memory.arena import BufferState
from holdfast.ckpt.memory.client import BufferInfo
from holdfast.ckpt.memory.memfd import MappedBuffer, create, read_only
from holdfast.ckpt.memory.table import ArenaEntry, arena_bytes
from holdfast.proto.errors import PeerLost

JOB = "job"
DTYPES = {"float32": "F32", "float64": "F64", "int64": "I64", "uint8": "U8"}
Array = np.ndarray[Any, Any]
Tensors = Mapping[tuple[str, str], Array]
Parts = Mapping[tuple[str, str], tuple[tuple[int, ...], Any]]


def origin(**changed: Any) -> dict[str, Any]:
    """A snapshot's origin metadata, by default for rank 0 of a job with two ranks and two layers."""
    return {
        "generation": 1,
        "world_size": 2,
        "units": 2,
        "hosted": [0],
        "replica": 0,
        "replicas": 1,
        "ties": [],
        "optimizer": "torch.optim.AdamW",
        "seed": 0,
        "shuffle": True,
        "microbatch_size": 2,
        "microbatches": 4,
        "exact": True,
        "compute": "cpu",
        "validates": False,
        "validation_due": False,
        **changed,
    }


class FakeManager:
    """Replaces ManagerClient. While `lost` is set, connect(), list() and watch() raise PeerLost."""

    is_lost = False

    def __init__(self) -> None:
        self.lost = False
        self.opened = 0
        self.savers = contextlib.ExitStack()
        """Ends the threads that read the buffers."""
        self.accused: list[tuple[int, int, int]] = []
        self._held: dict[tuple[int, int], MappedBuffer] = {}

    def fill(
        self, slot: int, buffer: int, step: int, tensors: Tensors, parts: Parts | None = None, **meta: Any
    ) -> None:
        """Copy and seal a snapshot, as a rank and its manager do.

        `parts` gives the full shape and the first element or the selection for each tensor that is a shard.
        """
        self.copy(slot, buffer, step, tensors, parts, **meta)
        arena = self._held[slot, buffer].buffer
        judged = arena.judge()
        assert judged is not None
        assert isinstance(judged[1], bytes)
        arena.seal(judged[0], judged[1])

    def copy(
        self, slot: int, buffer: int, step: int, tensors: Tensors, parts: Parts | None = None, **meta: Any
    ) -> None:
        """Copy a snapshot as a rank does, without sealing it."""
        generators = np.arange(4, dtype=np.uint8) + slot
        value = {
            "step": step,
            "origin": origin(hosted=[slot]),
            "report": {"loss": 1.0 / (step + 1)},
            "scaler": {"scale": 1.0, "finite_steps": 0},
            "data": None,
            "user": {},
            "rng": {"torch": generators},
            **meta,
        }
        encoded, extra = blob.encode(value, is_tensor=lambda one: isinstance(one, np.ndarray))
        listed = [*tensors.items(), *(((path, "extra"), array) for path, array in extra)]
        entries = []
        for (name, state), array in listed:
            shape, start = (parts or {}).get((name, state), (array.shape, 0))
            start, selection = (start, None) if isinstance(start, int) else (0, start)
            place = shape, start, start + array.size
            entries.append(ArenaEntry(name, state, DTYPES[array.dtype.name], *place, selection=selection))
        mapped = self._held.get((slot, buffer))
        if mapped is None:
            mapped = MappedBuffer(create(arena_bytes(entries, encoded) + (1 << 16)), JOB, slot=slot, index=buffer)
            mapped.buffer.format()
            self._held[slot, buffer] = mapped
        for entry, (_, array) in zip(mapped.buffer.begin(step, bytes(32), 0, entries, encoded), listed, strict=True):
            mapped.buffer.view(entry)[:] = array.tobytes()
        mapped.buffer.finish()

    def buffer(self, slot: int, buffer: int) -> MappedBuffer:
        return self._held[slot, buffer]

    # ---- what the saver calls -------------------------------------------------------------------------

    def connect(self) -> FakeManager:
        if self.lost:
            raise PeerLost("no snapshot manager")
        return self

    def held_bytes(self) -> int:
        return sum(mapped.nbytes for mapped in self._held.copy().values())  # the test's thread may add one

    def list(self) -> tuple[BufferInfo, ...]:
        if self.lost:
            raise PeerLost("lost the snapshot manager")
        rows = []
        for (slot, buffer), mapped in sorted(self._held.copy().items()):
            state, step, fill, _ = mapped.buffer.peek()
            rows.append(BufferInfo(slot, buffer, step, BufferState(state).name, mapped.nbytes, fill))
        return tuple(rows)

    def watch(self, since: int, wait_s: float) -> tuple[int, tuple[BufferInfo, ...]]:
        time.sleep(min(wait_s, 0.002))  # a spinning saver would make every other thread wait for the GIL
        return since + 1, self.list()

    def open(self, slot: int, buffer: int) -> MappedBuffer:
        self.opened += 1
        fd = read_only(self._held[slot, buffer].fd)
        return MappedBuffer(fd, JOB, slot=slot, index=buffer, writable=False)

    def corrupt(self, slot: int, buffer: int, step: int) -> bool:
        self.accused.append((slot, buffer, step))
        return True

    def close(self) -> None:
        """Do nothing, because there is no connection."""

    def free(self) -> None:
        self.savers.close()
        for mapped in self._held.values():
            os.fstat(mapped.fd)
            mapped.close()
