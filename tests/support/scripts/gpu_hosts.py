"""A small job on the accelerator, with a Trainer or with protect(), in which one rank's GPU can hang or be slow.

Each rank writes its final weights to --out, and the variables that gave it its GPU.
"""

import argparse
import json
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors.torch import save_file
from torch import nn

import holdfast

from support.cuda_mock import controls
from support.shared_gpus import share_gpus_if_needed

DIM = 8
parser = argparse.ArgumentParser()
parser.add_argument("api", choices=("trainer", "protect"))
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--hang", type=int, default=-1, help="this rank's first process hangs its GPU in step 3")
parser.add_argument("--evaluate", type=float, default=0, help="rank 0 keeps its GPU busy this long in step 3")
parser.add_argument("--until", type=Path, help="step 3 waits for this file")
parser.add_argument("--stages", type=int, default=2)
parser.add_argument("--collective", action="store_true", help="meanwhile the GPU of rank 1 waits for rank 0")
arguments = parser.parse_args()
share_gpus_if_needed()
rank = int(os.environ.get("RANK", "0"))
error_mode = os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING")  # from the launcher; a Trainer later sets its own
arguments.out.mkdir(parents=True, exist_ok=True)
torch.manual_seed(0)
data = [(x, x.flip(0)) for x in torch.randn(64, DIM)]
step = -1


def hang_if_due(*_):
    if (rank, step, os.environ.get("HOLDFAST_INCARNATION")) == (arguments.hang, 3, "0"):
        controls.hang()


class Layer(nn.Linear):
    def forward(self, x):
        hang_if_due()
        return super().forward(x).tanh()


def between_steps():
    if step != 3:
        return
    (arguments.out / f"reached-{rank}").touch()
    while arguments.until is not None and not arguments.until.exists():
        time.sleep(0.05)
    if arguments.collective and rank == 1:  # like an all-reduce whose result the host does not wait for
        controls.keep_busy(arguments.evaluate)
    end = time.monotonic() + (arguments.evaluate if rank == 0 else 0)
    while time.monotonic() < end:
        torch.ones(1, device=torch.accelerator.current_accelerator())  # nothing waits for it, so the stream stays busy
        time.sleep(0.005)
        torch.ones(1, device=torch.accelerator.current_accelerator())
        time.sleep(0.005)


if arguments.api == "trainer":
    trainer = holdfast.Trainer(
        layers=[Layer(DIM, DIM), Layer(DIM, DIM)],
        loss=nn.functional.mse_loss,
        optimizer=lambda parameters: torch.optim.AdamW(parameters, lr=0.05),
        data=data,
        microbatch_size=2,
        microbatches=2,
        stages=arguments.stages,
    )
    for one in trainer.steps(until=6):
        step = one.number
        between_steps()
        one.run()
    state = trainer.final_state()
else:
    device = torch.device(torch.accelerator.current_accelerator().type, int(os.environ["LOCAL_RANK"]))
    torch.accelerator.set_device_index(device)
    dist.init_process_group(dist.get_default_backend_for_device(device))
    model = nn.parallel.DistributedDataParallel(nn.Linear(DIM, DIM).to(device))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    run = holdfast.protect(model, optimizer)
    for number, (x, y) in run.batches(torch.utils.data.DataLoader(data[rank::2], batch_size=2), until=6):
        step = number
        between_steps()
        nn.functional.mse_loss(model(x.to(device)), y.to(device)).backward()
        hang_if_due()  # after the all-reduce, so the other ranks finish this step
        optimizer.step()
        optimizer.zero_grad()
    state = model.state_dict()
save_file({name: tensor.cpu() for name, tensor in state.items()}, arguments.out / f"{rank}.safetensors")
place = [error_mode, *map(os.environ.get, ("LOCAL_RANK", "CUDA_VISIBLE_DEVICES"))]
(arguments.out / f"place-{rank}.json").write_text(json.dumps(place))
