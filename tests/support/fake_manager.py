"""A fake snapshot manager client for the checkpoint saver, backed by real buffers that the test fills."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from typing import Any

import numpy as np

from holdfast.ckpt.memory import metadata as blob
from holdfast.ckpt.memory.arena import ArenaEntry, HalfState, arena_bytes
from holdfast.ckpt.memory.client import HalfInfo
from holdfast.ckpt.memory.memfd import MappedHalf, create, read_only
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


class Shelf:
    """Replaces SmpClient. While `lost` is set, connect(), list() and watch() raise PeerLost."""

    def __init__(self) -> None:
        self.lost = False
        self.opened = 0
        self.accused: list[tuple[int, int, int]] = []
        self._held: dict[tuple[int, int], MappedHalf] = {}

    def fill(self, slot: int, half: int, step: int, tensors: Tensors, parts: Parts | None = None, **meta: Any) -> None:
        """Copy and seal a snapshot, as a rank and its manager do.

        `parts` gives the full shape and the first element or the selection for each tensor that is a shard.
        """
        self.copy(slot, half, step, tensors, parts, **meta)
        arena = self._held[slot, half].half
        judged = arena.judge()
        assert judged is not None
        assert isinstance(judged[1], bytes)
        arena.seal(judged[0], judged[1])

    def copy(self, slot: int, half: int, step: int, tensors: Tensors, parts: Parts | None = None, **meta: Any) -> None:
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
        mapped = self._held.get((slot, half))
        if mapped is None:
            mapped = MappedHalf(create(arena_bytes(entries, encoded) + (1 << 16)), JOB, slot=slot, index=half)
            mapped.half.format()
            self._held[slot, half] = mapped
        for entry, (_, array) in zip(mapped.half.begin(step, bytes(32), 0, entries, encoded), listed, strict=True):
            mapped.half.view(entry)[:] = array.tobytes()
        mapped.half.finish()

    def half(self, slot: int, half: int) -> MappedHalf:
        return self._held[slot, half]

    # ---- what the saver calls -------------------------------------------------------------------------

    def connect(self) -> Shelf:
        if self.lost:
            raise PeerLost("no snapshot manager")
        return self

    def held_bytes(self) -> int:
        return sum(mapped.nbytes for mapped in self._held.values())

    def list(self) -> tuple[HalfInfo, ...]:
        if self.lost:
            raise PeerLost("lost the snapshot manager")
        rows = []
        for (slot, half), mapped in sorted(self._held.items()):
            state, step, fill, _ = mapped.half.peek()
            rows.append(HalfInfo(slot, half, step, HalfState(state).name, mapped.nbytes, fill))
        return tuple(rows)

    def watch(self, since: int, wait_s: float) -> tuple[int, tuple[HalfInfo, ...]]:
        time.sleep(min(wait_s, 0.002))  # a spinning saver would make every other thread wait for the GIL
        return since + 1, self.list()

    def open(self, slot: int, half: int) -> MappedHalf:
        self.opened += 1
        fd = read_only(self._held[slot, half].fd)
        return MappedHalf(fd, JOB, slot=slot, index=half, writable=False)

    def corrupt(self, slot: int, half: int, step: int) -> bool:
        self.accused.append((slot, half, step))
        return True

    def close(self) -> None:
        """Do nothing, because there is no connection."""

    def free(self) -> None:
        for mapped in self._held.values():
            os.fstat(mapped.fd)
            mapped.close()
