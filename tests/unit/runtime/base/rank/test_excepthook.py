"""A rank reports its own errors, and not those that another rank's loss has caused."""

import sys
from typing import Any

import pytest
import torch.distributed as dist

from holdfast.runtime.base.rank import excepthook

CLOSED = "[gloo/transport/tcp/pair.cc:553] Connection closed by peer [10.0.0.2]:8356"


def wrapped(message: str) -> Exception:
    error = ValueError("the step failed")
    error.__context__ = RuntimeError(message)
    return error


@pytest.fixture(autouse=True)
def rank_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOLDFAST_OPTIONS", '{"host_lease_s": 6.0}')
    monkeypatch.setattr(excepthook, "END_S", 0.0)


@pytest.mark.parametrize(
    ("error", "expected_s"),
    [
        (RuntimeError(CLOSED), 18),
        (wrapped(CLOSED), 18),
        (dist.DistBackendError("NCCL error\nncclRemoteError: a remote process exited"), 18),
        (dist.DistBackendError("NCCL error\nncclInvalidUsage"), 1),
        (ConnectionResetError("Connection reset by peer"), 0),
        (ValueError("these labels are wrong"), 0),
    ],
)
def test_only_a_broken_connection_waits_for_host_leases_and_only_once(error: Exception, expected_s: int) -> None:
    waits: list[float] = []
    for _ in range(2):
        assert not excepthook.follows_loss(error, lambda patience_s: bool(waits.append(patience_s)))
    assert sum(waits) == expected_s


@pytest.mark.parametrize("own_hook", [False, True])
def test_after_a_loss_only_a_ranks_own_errors_are_reported(monkeypatch: pytest.MonkeyPatch, own_hook: bool) -> None:
    sent: list[dict[str, Any]] = []
    monkeypatch.setattr(sys, "excepthook", (lambda *_: sent.append({"shown": 1})) if own_hook else sys.__excepthook__)
    excepthook.install(sent.append, lambda error: excepthook.follows_loss(error, lambda patience_s: True))
    for error in (RuntimeError(CLOSED), KeyError("label"), wrapped("CUDA error; NCCL communicator was aborted")):
        sys.excepthook(type(error), error, None)
    assert [key for message in sent for key in message] == ["rejoining", *["shown" if own_hook else "raised"] * 2]
