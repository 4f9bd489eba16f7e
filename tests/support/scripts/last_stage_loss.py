"""Two stages, of which only the last has a loss. It also appends each to a file."""

from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

import holdfast

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
module = torch.nn.Sequential()
module.add_module(str(rank), torch.nn.Linear(4, 4))
stage = PipelineStage(module, rank, 2, torch.device("cpu"))
schedule = ScheduleGPipe(stage, 2, loss_fn=torch.nn.functional.mse_loss)
optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
run = holdfast.protect(stage, optimizer)
for step in run.steps(12):
    losses = []
    if stage.is_last:
        schedule.step(target=torch.ones(2, 4), losses=losses)
    else:
        schedule.step(torch.ones(2, 4))
    optimizer.step()
    optimizer.zero_grad()
    if losses:
        with Path("losses").open("a") as file:
            print(step + 1, losses[0].item(), file=file)
        run.commit(losses[0].item())
