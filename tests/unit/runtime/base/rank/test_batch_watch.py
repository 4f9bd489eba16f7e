"""Which errors a rank blames on the batch that it watches."""

import ctypes
import signal
import threading
from unittest.mock import Mock

import pytest
import torch

from holdfast.proto.errors import DeviceFault
from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.lease import PAGE_BYTES, LeasePage
from holdfast.proto.messages.skips import Skip, StepFailed
from holdfast.runtime.base.rank import batch_watch

BATCH = StepFailed(1, Skip(7, 7), "error", "")
GPU = [torch.device("cuda", 0)]
ASSERTION = "CUDA error: device-side assert triggered"


class Watched:
    """A watch on a stream that fails on request."""

    def __init__(self) -> None:
        self.stream = Mock()
        self.blamed: list[str] = []
        self.has_blamed = threading.Event()
        self.watch = batch_watch.BatchWatch(LeasePage(memoryview(bytearray(PAGE_BYTES))))
        self.watch.notify_agent = self._notify

    def _notify(self, message: dict[str, str]) -> None:
        self.blamed.append(pb.StepFailed.FromString(bytes.fromhex(message["failed_batch"])).what)
        self.has_blamed.set()


@pytest.fixture
def watched(monkeypatch):
    made = Watched()
    monkeypatch.setattr(batch_watch, "current_stream", lambda device: made.stream)
    monkeypatch.setattr(batch_watch, "prepare_polling_thread", lambda device: None)
    yield made
    made.watch.abandon()


@pytest.mark.parametrize(
    ("error", "is_blamed"),
    [
        (RuntimeError(ASSERTION), True),
        (RuntimeError("CUDA error: out of memory"), True),
        (RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`"), True),
        (RuntimeError("CUDA error: uncorrectable ECC error\nCompile to enable device-side assertions."), False),
        (RuntimeError("CUDA error: an illegal memory access was encountered"), False),
        (DeviceFault("out of memory"), False),
        (ValueError("out of memory"), False),
    ],
)
def test_only_an_assertion_or_lack_of_memory_is_blamed_on_the_batch(watched, error, is_blamed):
    with pytest.raises(LookupError), watched.watch.watching(BATCH, GPU):
        raise LookupError("a library's own error") from error
    assert watched.blamed == [f"RuntimeError: {error}"] * is_blamed


@pytest.mark.parametrize(
    ("waits", "is_blamed"), [([RuntimeError(ASSERTION)], False), ([None, RuntimeError(ASSERTION)], True)]
)
def test_a_kernel_is_blamed_on_the_batch_only_if_the_batch_has_queued_it(watched, waits, is_blamed):
    watched.stream.synchronize.side_effect = waits
    with pytest.raises(RuntimeError) as raised, watched.watch.watching(BATCH, GPU):
        pass
    watched.watch.failed(raised.value)
    assert len(watched.blamed) == is_blamed


def test_an_error_after_the_batch_is_not_blamed_on_it(watched):
    watched.watch.begin(BATCH, GPU)
    watched.watch.end()
    watched.watch.failed(RuntimeError(ASSERTION))
    assert watched.blamed == []


def test_an_assertion_is_reported_although_the_training_thread_never_sees_it(watched):
    watched.watch.begin(BATCH, GPU)
    watched.stream.query.side_effect = RuntimeError(ASSERTION)
    assert watched.has_blamed.wait(60)
    assert watched.blamed == [f"RuntimeError: {ASSERTION}"]


def test_an_assertion_is_reported_although_a_library_has_raised_another_error(watched):
    watched.stream.query.side_effect = RuntimeError(ASSERTION)
    with pytest.raises(RuntimeError), watched.watch.watching(BATCH, GPU):
        raise RuntimeError("CUDA error: CUBLAS_STATUS_EXECUTION_FAILED")
    assert watched.blamed == [f"RuntimeError: {ASSERTION}"]


def test_the_handler_of_an_abort_is_put_back_after_the_batch(watched):
    def handler() -> bytes:
        action = ctypes.create_string_buffer(256)
        ctypes.CDLL(None).sigaction(signal.SIGABRT, None, action)
        return action.raw[:8]

    before = handler()
    with watched.watch.watching(BATCH, GPU):
        assert handler() != before
    assert handler() == before
