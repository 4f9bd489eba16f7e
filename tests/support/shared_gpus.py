"""Lets the ranks of a job share GPUs through NCCL, on a machine that has too few.

NCCL refuses two ranks on one GPU of one host. A rank with its own NCCL_HOSTID counts as a host, which NCCL reaches over
sockets. NCCL reads that variable once in a process, so ranks that are threads cannot share a GPU.
"""

import json
import os

import torch

from holdfast.proto import env

MACHINE_GPUS = "TEST_MACHINE_GPUS"
"""Environment variable: the GPUs of all emulated hosts together. Ranks share none unless it is set."""


def own_nccl_host(rank):
    """The variables with which NCCL takes a process for a host."""
    return {"NCCL_HOSTID": f"rank-{rank}", "NCCL_SOCKET_IFNAME": "lo", "NCCL_IB_DISABLE": "1"}


def share_gpus_if_needed():
    """A script calls this before it uses a GPU or Holdfast. Returns whether the ranks share GPUs.

    LOCAL_RANK then names a GPU that exists, as with --virtual-local-rank, and a Trainer defaults to --transport nccl.
    """
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    if ranks <= int(os.environ.get(MACHINE_GPUS, ranks)) or not (visible := torch.cuda.device_count()):
        return False
    os.environ.update(own_nccl_host(os.environ["RANK"]))
    os.environ["LOCAL_RANK"] = str(int(os.environ["LOCAL_RANK"]) % visible)
    options = json.loads(os.environ.get(env.OPTIONS, "{}"))
    if options.get("transport") == "auto":
        os.environ[env.OPTIONS] = json.dumps(options | {"transport": "nccl"})
    return True
