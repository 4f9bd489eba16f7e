"""Tests of device code. `make test-simulated-gpu` runs them on the simulated GPU, and `make gpu` on a real one."""

import os
from unittest import mock

import pytest
import torch


@pytest.fixture(autouse=True, scope="session")
def device_type():
    """The type of this process's accelerator: "sim" or "cuda"."""
    if not torch.accelerator.is_available():
        pytest.skip("needs an accelerator: run make test-simulated-gpu")
    return torch.accelerator.current_accelerator().type


@pytest.fixture(scope="session")
def sim(device_type):
    """The controls of the simulated GPU. Tests that use them are skipped on hardware."""
    if device_type != "sim":
        pytest.skip("needs the simulated GPU")
    from support.simulated_gpu import device

    return device


@pytest.fixture(autouse=True)
def restore_environment():
    """An NCCL backend that is created in this process sets variables, which later jobs would take for the user's."""
    with mock.patch.dict(os.environ):
        yield
