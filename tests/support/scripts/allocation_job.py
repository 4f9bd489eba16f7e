"""A DDP loop whose steps are slow until the file `hurry` exists. With --plain it does not use Holdfast.

allocation_job.py OUT [--plain]

From step 8 on, a rank on the host that BAD_HOST names reports that its device is gone.
"""

import os
import socket
import sys
import time

import torch
import torch.distributed as dist

STEPS = 150

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.Linear(8, 8)))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
steps = range(STEPS)
if "--plain" not in sys.argv:
    import holdfast

    steps = holdfast.protect(model, optimizer).steps(until=STEPS)
for step in steps:
    if step >= 8 and socket.gethostname() == os.environ.get("BAD_HOST"):
        os._exit(os.EX_UNAVAILABLE)
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    print(f"hostjob: rank {rank} step {step + 1}", flush=True)
    if not os.path.exists("hurry"):
        time.sleep(1)
if rank == 0:
    torch.save(model.state_dict(), sys.argv[1])
dist.destroy_process_group()
