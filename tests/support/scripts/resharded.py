"""An FSDP2 loop that records its complete state after each step and after a restore, and what its host has fetched.

    resharded.py FOLDER

It trains for 6 steps, and waits after the fourth while FOLDER has a file `pause`.
"""

import hashlib
import json
import os
import socket
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import holdfast
from holdfast.ckpt.parity import reader
from holdfast.ckpt.parity.client import ParityServiceClient
from holdfast.proto import env

FOLDER = Path(sys.argv[1])
received = {"ranges": 0, "parity": 0}
purpose = "ranges"


def count_received_bytes():
    """gloo and gRPC do not use Python's sockets."""
    receive, decode = socket.socket.recv_into, reader._decode_window

    def counted(connection, *arguments):
        count = receive(connection, *arguments)
        received[purpose] += count * (connection.family != socket.AF_UNIX)
        return count

    def decoded(*arguments):
        global purpose
        purpose = "parity"
        try:
            return decode(*arguments)
        finally:
            purpose = "ranges"

    socket.socket.recv_into, reader._decode_window = counted, decoded


def tensors():
    for parameter in model.parameters():
        yield parameter.detach()
        yield from (optimizer.state[parameter][name] for name in ("exp_avg", "exp_avg_sq"))


def digest():
    return hashlib.sha256(b"".join(tensor.full_tensor().numpy().tobytes() for tensor in tensors())).hexdigest()


dist.init_process_group("gloo")
rank, ranks = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
model = nn.Sequential(*(nn.Linear(301, 301) for _ in range(8)), nn.Linear(301, 2))
fully_shard(model)
optimizer = torch.optim.AdamW(model.parameters())
count_received_bytes()
run = holdfast.protect(model, optimizer)
if run.step:
    identity = {"job": os.environ[env.JOB], "token": os.environ[env.TOKEN], "role": "rank"}
    rebuilt = ParityServiceClient(os.environ[env.PARITY_SERVICE], **identity).status()["counters"]["rebuilt_bytes"]
    share = sum(tensor.to_local().nbytes for tensor in tensors())
    report = {"step": run.step, "digest": digest(), "share": share, "rebuilt": rebuilt, **received}
    (FOLDER / f"restored-{rank}-of-{ranks}.json").write_text(json.dumps(report))
for step in run.steps(until=6):
    while step == 4 and (FOLDER / "pause").exists():
        (FOLDER / f"waiting-{rank}").write_text(str(run.safe_step))
        time.sleep(0.05)
    model(torch.randn(4, 301)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    (FOLDER / f"state-{step + 1}-of-{ranks}").write_text(digest())
    time.sleep(0.3 * (run.safe_step < 1))
dist.destroy_process_group()
