"""The results of the collectives that one rank ran before protect(), so that a later process can run that code alone.

The other ranks do not repeat their barriers, broadcasts and DDP constructors for a new process of this rank, so it gets
the recorded results. DDP's broadcast of the initial weights is recorded only if it changes them and they are small; a
snapshot replaces those weights in any case.
Invariant: any other call is answered with exactly what the first process got, or raises NotRecorded.
"""

import json
import struct
import sys
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from types import FrameType
from typing import Any, Final

import safetensors.torch
import torch
from torch.utils import _pytree as pytree

from holdfast.proto.errors import HoldfastError

from ....base import torch_compat

RECORD_BYTES: Final = 64 << 20
"""A setup whose collectives return more than this is not recorded."""
_WEIGHT_BROADCAST: Final = "_sync_params_and_buffers"
"""The function in which torch gives all replicas the weights of rank 0."""
_WITHOUT_RESULT: Final = frozenset({"barrier", "monitored_barrier", "send"})
_WEIGHTS_BEGIN: Final = "weights begin"
_WEIGHTS_END: Final = "weights end"
_UNRECORDED: Final = "unrecorded weights"
_LENGTH: Final = struct.Struct("<Q")


class NotRecorded(HoldfastError):
    """The script's setup cannot be answered from the record, so it must run together with the other ranks."""


@dataclass(frozen=True, slots=True)
class _Result:
    group: str
    operation: str
    tensors: list[torch.Tensor] | None
    """None for a broadcast of weights that changed nothing or is too large."""


def outputs_of(operation: str, arguments: tuple[Any, ...]) -> list[torch.Tensor]:
    """The tensors that an operation writes."""
    leaves = [] if operation in _WITHOUT_RESULT else pytree.tree_leaves(arguments[:1])
    return [leaf for leaf in leaves if isinstance(leaf, torch.Tensor)]


class SetupRecord:
    """The results in the order of the calls."""

    def __init__(self) -> None:
        self.unusable = ""
        """Why the setup cannot be answered from this record, or "" if it can."""
        self._results: deque[_Result] = deque()
        self._nbytes = self._weight_bytes = 0

    def run(self, group: str, operation: str, outputs: list[torch.Tensor], start: Callable[[], Any]) -> Any:
        """Start an operation, record its result, and return its work."""
        if self.unusable or operation != "broadcast" or not _broadcasts_weights():
            work = start()
            self.add(group, operation, outputs, work)
            return work
        nbytes = sum(output.nbytes for output in outputs)
        before = [output.clone() for output in outputs] if self._weight_bytes + nbytes <= RECORD_BYTES else None
        work = start()
        work.wait()
        changed = before is not None and not all(map(torch.equal, before, outputs))
        self._weight_bytes += nbytes * changed
        self._results.append(_Result(group, operation, _copies(outputs) if changed else None))
        return work

    def add(self, group: str, operation: str, outputs: list[torch.Tensor], work: Any) -> None:
        """Wait for an operation that has been started, and record its result."""
        if operation.startswith("recv"):  # waiting here could deadlock with a send that the script has yet to start
            self.give_up("it receives a point-to-point message")
        if self.unusable:
            return
        self._nbytes += sum(output.nbytes for output in outputs)
        if self._nbytes > RECORD_BYTES:
            self.give_up(f"its collectives return more than {RECORD_BYTES >> 20} MiB")
            return
        if outputs and work is not None:
            work.wait()
        self._results.append(_Result(group, operation, _copies(outputs)))

    def extend(self, weights: SetupRecord) -> None:
        """Add the record of a part of the setup that only loads weights, and that a later process may leave out."""
        results = [_Result("", _UNRECORDED, None)] if weights.unusable else weights._results
        if not self.unusable:
            self._results += [_Result("", _WEIGHTS_BEGIN, None), *results, _Result("", _WEIGHTS_END, None)]

    def weights(self) -> SetupRecord:
        """Remove and return the part that extend() has added at this point. Raises NotRecorded."""
        if not self._results or self._results.popleft().operation != _WEIGHTS_BEGIN:
            raise NotRecorded("the setup loads weights where it first did not")
        part = SetupRecord()
        part._results += iter(self._results.popleft, _Result("", _WEIGHTS_END, None))
        return part

    def give_up(self, reason: str) -> None:
        """Mark the record as unusable."""
        self.unusable = self.unusable or reason
        self._results.clear()

    def answer(self, group: str, operation: str, outputs: list[torch.Tensor]) -> None:
        """Write the next recorded result into `outputs`. Raises NotRecorded if it is that of another call."""
        if not self._results:
            raise NotRecorded(f"the setup calls {operation} after the last recorded collective")
        result = self._results.popleft()
        if result.operation == _UNRECORDED:
            raise NotRecorded(
                f"the setup needs its weights, and their broadcast has more than {RECORD_BYTES >> 20} MiB"
            )
        if (result.group, result.operation) != (group, operation):
            raise NotRecorded(f"the setup calls {operation} where it first called {result.operation}")
        if result.tensors is None:
            if not _broadcasts_weights():
                raise NotRecorded("the setup calls broadcast where it first broadcast the weights")
            return
        call = _caller("broadcast_object_list") if operation == "broadcast" else None
        if call is not None and torch_compat.replace_sent_objects(call.f_locals, outputs[0], result.tensors[0]):
            return  # The source must use the recorded time stamp or seed too, as the other ranks do.
        if [(one.shape, one.dtype) for one in outputs] != [(one.shape, one.dtype) for one in result.tensors]:
            raise NotRecorded(f"the setup calls {operation} with other shapes than the first time")
        for output, recorded in zip(outputs, result.tensors, strict=True):
            output.detach().copy_(recorded)

    def check_answered(self) -> None:
        """Raise NotRecorded unless all recorded calls have been repeated."""
        if self._results:
            raise NotRecorded(f"the setup has not repeated its call of {self._results[0].operation}")

    def encode(self) -> bytes:
        """Encode the calls as JSON, followed by their tensors as safetensors."""
        calls = [[one.group, one.operation, None if one.tensors is None else len(one.tensors)] for one in self._results]
        tensors = [tensor for one in self._results for tensor in one.tensors or ()]
        head = json.dumps([self.unusable, calls]).encode()
        return _LENGTH.pack(len(head)) + head + safetensors.torch.save({str(i): one for i, one in enumerate(tensors)})

    @staticmethod
    def decode(data: bytes) -> SetupRecord:
        """The inverse of encode()."""
        end = _LENGTH.size + _LENGTH.unpack_from(data)[0]
        stored, record = safetensors.torch.load(data[end:]), SetupRecord()
        tensors = (stored[str(index)] for index in range(len(stored)))
        record.unusable, calls = json.loads(data[_LENGTH.size : end])
        for group, operation, count in calls:
            own = None if count is None else [next(tensors) for _ in range(count)]
            record._results.append(_Result(group, operation, own))
        return record


def _copies(tensors: list[torch.Tensor]) -> list[torch.Tensor]:
    return [tensor.detach().to("cpu", copy=True, memory_format=torch.contiguous_format) for tensor in tensors]


def _broadcasts_weights() -> bool:
    return _caller(_WEIGHT_BROADCAST) is not None


def _caller(name: str) -> FrameType | None:
    """The innermost running function of this name."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_name != name:
        frame = frame.f_back
    return frame
