"""protect() warns about settings that weaken it."""

from types import SimpleNamespace

import pytest
import torch

import holdfast
from holdfast.runtime.protect import loop_warnings


@pytest.mark.parametrize(
    ("backend", "mode", "warns"),
    [("cpu:gloo,cuda:nccl", "1", True), ("cuda:nccl", "3", False), ("cpu:gloo", "1", False)],
)
def test_an_error_mode_in_which_nccl_continues_with_garbage_gets_a_warning(monkeypatch, capfd, backend, mode, warns):
    group = SimpleNamespace(is_initialized=lambda: True, get_backend_config=lambda: backend)
    monkeypatch.setattr(loop_warnings, "dist", group)
    monkeypatch.setenv("TORCH_NCCL_ASYNC_ERROR_HANDLING", mode)
    holdfast.protect(torch.nn.Linear(1, 1)).end()
    assert ("TORCH_NCCL_ASYNC_ERROR_HANDLING=3" in capfd.readouterr().err) is warns
