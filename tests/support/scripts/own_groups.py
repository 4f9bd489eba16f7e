"""A Trainer whose setup creates groups in each usual way and has barriers. Processes write groups-RANK-NUMBER.json."""

import json
import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh

import holdfast

from support.shared_gpus import share_gpus_if_needed

share_gpus_if_needed()
store, rank, ranks = next(dist.rendezvous("env://"))
device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
ways = [{"backend": "nccl"}, {"backend": "cpu:gloo,cuda:nccl"}, {}]
ways += [way | {"device_id": device} for way in ways]
ways += [{"backend": "nccl", "pg_options": dist.ProcessGroupNCCL.Options()}]
seen = {"bound": []}
for number, way in enumerate(ways):
    # The groups of successive calls have equal names, so each call needs its own keys.
    dist.init_process_group(store=dist.PrefixStore(str(number), store), rank=rank, world_size=ranks, **way)
    seen.setdefault("uses_gpu", torch.cuda.is_initialized())
    if "device_id" in way:
        seen["bound"].append(dist.group.WORLD.bound_device_id == device)
    dist.new_group()
    dist.new_group([0])
    dist.new_group([1])
    # A mesh splits a group that has a device. torch 2.11 crashes there, in plain torchrun too, after an earlier group.
    if "device_id" not in way or hasattr(dist, "ProcessGroupNCCL2"):
        init_device_mesh("cuda", (1, ranks), backend_override={1: dist.ProcessGroupNCCL.Options()})
    dist.barrier()
    dist.destroy_process_group()
Path(f"groups-{rank}-{os.environ.get('HOLDFAST_INCARNATION', 0)}.json").write_text(json.dumps(seen))
dist.init_process_group("nccl")
torch.manual_seed(0)
trainer = holdfast.Trainer(
    layers=[torch.nn.Linear(4, 4), torch.nn.Linear(4, 4)],
    loss=torch.nn.functional.mse_loss,
    optimizer=lambda parameters: torch.optim.SGD(parameters, 0.1),
    data=torch.utils.data.TensorDataset(torch.randn(64, 4), torch.randn(64, 4)),
    microbatch_size=2,
    microbatches=2,
    stages=2,
    device="cuda",
)
dist.barrier()
for step in trainer.steps(until=4):
    step.run()
dist.destroy_process_group()
