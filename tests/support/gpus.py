"""Divides this machine's GPUs among the ranks and the emulated hosts of a test."""

import pytest
import torch


def require_gpus(count):
    if torch.cuda.device_count() < count:
        pytest.skip(f"needs {count} GPUs")


def gpus_of_host(host, hosts, ranks_per_host=1):
    """The variable that shows a host its own GPUs, and then the last host's, which are free once that host is lost."""
    require_gpus(hosts * ranks_per_host)
    owners = dict.fromkeys((host, hosts - 1))
    visible = [owner * ranks_per_host + index for owner in owners for index in range(ranks_per_host)]
    return {"CUDA_VISIBLE_DEVICES": ",".join(map(str, visible))}


def uuid_of(gpu):
    return f"GPU-{torch.cuda.get_device_properties(gpu).uuid}"
