"""A small job, with a Trainer or with protect(), that fails from step 3 on: on one device, or wherever a rank runs.

A file named "hot" in its working directory makes a rank fail too. Each rank writes its final weights and its local rank
to --out.
"""

import argparse
import contextlib
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors.torch import save_file
from torch import nn

import holdfast
from holdfast.launcher.agent.gpus import nvml_name
from holdfast.runtime.base.rank import abort as aborting
from holdfast.runtime.trainer.comm.group import Group

from support.cuda_mock import controls
from support.wrong_results import WrongResults

DIM, STEPS = 8, 8
parser = argparse.ArgumentParser()
parser.add_argument("api", choices=("trainer", "protect"))
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--stages", type=int, default=2)
parser.add_argument("--until", type=Path, help="step 2 waits for this file")
parser.add_argument("--flaky", type=int, help="the device of this local rank fails, although it passes a probe")
parser.add_argument("--stuck", type=int, help="this rank's first process cannot abort its communicators")
parser.add_argument("--bug", type=int, nargs="+", default=[], help="these ranks fail on any device")
parser.add_argument("--bursts", action="store_true", help="rank 1's first process has one in every 100th product")
arguments = parser.parse_args()
rank, local_rank = int(os.environ.get("RANK", "0")), int(os.environ.get("LOCAL_RANK", "0"))
place = local_rank if torch.version.cuda is None else int(nvml_name(local_rank, os.environ))
arguments.out.mkdir(parents=True, exist_ok=True)
torch.manual_seed(0)
data = [(x, x.flip(0)) for x in torch.randn(128, DIM)]
accelerator = torch.accelerator.current_accelerator(check_available=True)
if rank == arguments.stuck and os.environ["HOLDFAST_INCARNATION"] == "0":
    aborting.ABORT_S = 0.1
    Group.abort = lambda *_: aborting.abort_all(time.sleep, [60])


def between_steps(step):
    while step == 2 and arguments.until is not None and not arguments.until.exists():
        time.sleep(0.05)
    if step >= 3 and (rank in arguments.bug or os.path.exists("hot")):
        raise RuntimeError("CUDA error: device-side assert triggered")
    if step >= 3 and place == arguments.flaky:
        controls.fail()
        torch.accelerator.synchronize()


if arguments.api == "trainer":
    trainer = holdfast.Trainer(
        layers=[nn.Linear(DIM, DIM), nn.Linear(DIM, DIM)],
        loss=nn.functional.mse_loss,
        optimizer=lambda parameters: torch.optim.AdamW(parameters, lr=0.05),
        data=data,
        microbatch_size=2,
        microbatches=4,
        stages=min(arguments.stages, int(os.environ.get("WORLD_SIZE", "1"))),
    )
    is_faulty = arguments.bursts and rank == 1 and os.environ["HOLDFAST_INCARNATION"] == "0"
    faulty = WrongResults(lambda call: call % 100 == 50, burst=True)
    for one in trainer.steps(until=STEPS):
        between_steps(one.number)
        with faulty if is_faulty else contextlib.nullcontext():
            one.run()
    state = trainer.final_state()
else:
    where = torch.device("cpu") if accelerator is None else torch.device(accelerator.type, local_rank)
    if accelerator is not None:
        torch.accelerator.set_device_index(where)
    dist.init_process_group(dist.get_default_backend_for_device(where))
    model = nn.parallel.DistributedDataParallel(nn.Linear(DIM, DIM).to(where))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    run = holdfast.protect(model, optimizer)
    for number, (x, y) in run.batches(torch.utils.data.DataLoader(data[rank::2], batch_size=2), until=STEPS):
        between_steps(number)
        nn.functional.mse_loss(model(x.to(where)), y.to(where)).backward()
        optimizer.step()
        optimizer.zero_grad()
    state = model.state_dict()
save_file({name: tensor.cpu() for name, tensor in state.items()}, arguments.out / f"{rank}.safetensors")
(arguments.out / f"place-{rank}").write_text(str(place))
