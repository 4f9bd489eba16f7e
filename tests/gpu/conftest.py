"""Tests of device code. `make test-cuda` runs them on mock GPUs, and `make gpu` on real ones."""

import importlib
import os
import tempfile
from unittest.mock import patch

import pytest
import torch

from support.cuda_mock import controls

if controls.IS_MOCKED:
    # "nccl" then means torch's first backend, as in the releases before 2.15. Tests of the second ask for "nccl2".
    os.environ.setdefault("TORCH_DIST_USE_NCCL2", "0")


def own_machine():
    """Give the processes that start from now on their own mock GPUs."""
    folder = os.environ.get("CUDA_MOCK_DIR")
    return patch.dict(os.environ, {"CUDA_MOCK_DIR": tempfile.mkdtemp(dir=folder)} if folder else {})


@pytest.fixture(autouse=True, scope="session")
def gpus():
    with own_machine():
        if not torch.cuda.is_available():
            pytest.skip("needs CUDA: run make test-cuda")
        # Otherwise NCCL's watchdog imports it to describe a failed collective. A garbage collection during that import
        # can free the backend, which waits for the watchdog. In a rank, the first optimizer has imported it.
        importlib.import_module("torch._inductor")
        yield


@pytest.fixture(scope="session")
def mock(gpus):
    """The controls of the mock GPUs. Tests that use them are skipped on hardware."""
    if not controls.IS_MOCKED:
        pytest.skip("needs the mock GPUs")
    return controls


@pytest.fixture(autouse=True)
def restore_environment():
    """An NCCL backend that is created in this process sets variables, which later jobs would take for the user's."""
    with own_machine():
        yield


@pytest.fixture(autouse=True)
def default_algorithms():
    """A Trainer that is created in this process, also by a file's fixture, turns on deterministic kernels for good."""
    torch.use_deterministic_algorithms(False)
    yield
    torch.use_deterministic_algorithms(False)
