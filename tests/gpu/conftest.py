"""Tests of device code. `make test-cuda` runs them on mock GPUs, and `make gpu` on real ones.

One real GPU is enough (support/shared_gpus.py). With CUDA_MOCK_GPUS=1, the mocks run the tests that it would.
"""

import importlib
import os
import tempfile
from pathlib import Path
from unittest.mock import patch

import pytest
import torch

from support.cuda_mock import controls
from support.gpus import require_gpus
from support.shared_gpus import MACHINE_GPUS

if controls.IS_MOCKED:
    # "nccl" then means torch's first backend, as in the releases before 2.15. Tests of the second ask for "nccl2".
    os.environ.setdefault("TORCH_DIST_USE_NCCL2", "0")

FIRST_ON_HARDWARE = (
    "test_jobs",
    "test_real_kernels",
    "test_snapshots",
    "test_device",
    "test_device_recovery",
    "test_bad_steps",
    "test_audit_on_devices",
    "test_master_weights",
    "test_models",
    "test_large_layouts_on_devices",
    "test_sharded_frameworks",
    "test_device_protect",
)
"""The files that show the most on real GPUs, where a run may have a deadline. Hung kernels slow down the other jobs on
their GPU, so their tests are not among these."""


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(items):
    yield
    if not controls.IS_MOCKED and all(item.path.parent == Path(__file__).parent for item in items):
        places = {name: place for place, name in enumerate(FIRST_ON_HARDWARE)}
        items.sort(key=lambda item: places.get(item.path.stem, len(places)))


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
        with patch.dict(os.environ, {MACHINE_GPUS: str(torch.cuda.device_count())}):
            yield


@pytest.fixture(scope="session")
def mock(gpus):
    """The controls of the mock GPUs. Tests that use them are skipped on hardware."""
    if not controls.IS_MOCKED:
        pytest.skip("needs the mock GPUs")
    require_gpus(4, "the tests of the mocks expect their default number")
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
