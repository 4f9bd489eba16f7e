"""A rank's state before its first step, to which it returns if another rank is lost before any snapshot is complete.

A replacement has no such copy: it gets its initial state by running the setup again. Each rank therefore leaves a
digest beside its setup record, by which the replacement checks that it has arrived at the same state.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import torch

from holdfast.ckpt.memory import metadata as blob
from holdfast.proto import env

from ...base import torch_compat
from ...base.state.digest import MIN_SAMPLES, hash_of, host_bytes, sample
from ..state.script_state import ScriptState


class InitialState:
    """A copy of the state in host memory."""

    def __init__(self, state: ScriptState) -> None:
        self._tensors = {(one.name, one.state): one.tensor.detach().to("cpu", copy=True) for one in state.entries()}
        self._metadata, extra = blob.encode(state.metadata(), is_tensor=torch.is_tensor)
        self._extra = [tensor.detach().to("cpu", copy=True) for _, tensor in extra]

    def publish(self, *, expected: bool) -> bool:
        """Leave the digest for later processes. With `expected`, return whether it equals the one that is there."""
        path = Path(os.environ[env.SETUP_RECORDS], f"initial-{os.environ['RANK']}")
        found = hash_of(host_bytes(sample(one, MIN_SAMPLES)).numpy() for one in self._tensors.values()).to_bytes(8)
        with contextlib.suppress(OSError):
            if expected:
                return path.read_bytes() == found
            path.write_bytes(found)
        return not expected

    def _load(self, state: ScriptState) -> None:
        state.load(0, self._tensors, blob.decode(self._metadata, [tensor.clone() for tensor in self._extra]))
        state.overwritten = False

    @staticmethod
    def share(state: ScriptState, own: InitialState | None) -> None:
        """Repeat DDP's broadcast of rank 0's state, which no record holds. Only a replacement keeps the result."""
        if own is not None:
            own._load(state)
        for wrapper in state.replicated:
            buffers = wrapper.modules_buffers if wrapper.broadcast_buffers else []
            torch_compat.broadcast_as_ddp(wrapper, [one.detach() for one in (*wrapper.parameters(), *buffers)])
        if own is not None and state.replicated:
            own._load(state)
