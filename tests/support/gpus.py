"""Divides this machine's GPUs among the ranks and the emulated hosts of a test."""

import os

import pytest
import torch

from support.cuda_mock.controls import IS_MOCKED


def has_gpus(count):
    return torch.cuda.device_count() >= count


def has_idle_gpus(count):
    """Whether no other rank and no other test uses the GPU of each of this many ranks. Each test has its own mocks."""
    return has_gpus(count) and (IS_MOCKED or os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1") == "1")


def require_gpus(count, why):
    """For tests whose ranks cannot share a GPU (shared_gpus.py)."""
    if not has_gpus(count):
        pytest.skip(f"needs {count} GPUs: {why}")


def gpu_of(place):
    """The GPU with this number, or the one that stands in for it on a smaller machine."""
    return place % torch.cuda.device_count()


def gpus_of_host(host, hosts, ranks_per_host=1):
    """The variable that shows a host its own GPUs, and then the last host's, which are free once that host is lost."""
    owners = dict.fromkeys((host, hosts - 1))
    visible = dict.fromkeys(
        gpu_of(owner * ranks_per_host + index) for owner in owners for index in range(ranks_per_host)
    )
    return {"CUDA_VISIBLE_DEVICES": ",".join(map(str, visible))}


def uuid_of(gpu):
    return f"GPU-{torch.cuda.get_device_properties(gpu).uuid}"
