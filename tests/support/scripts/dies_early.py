"""A loop whose last rank dies as it enters a function of Holdfast, on the way from its launch to its first step.

dies_early.py API FUNCTION HOW

API is `protect` or `trainer`. With HOW `killed` the first process is killed, and with `raises` all raise.
"""

import os
import signal
import sys

import torch
import torch.distributed as dist

import holdfast

api, function, how = sys.argv[1:]
is_last = int(os.environ["RANK"]) == int(os.environ["WORLD_SIZE"]) - 1


def die_on_entry(frame, event, _):
    if event == "call" and frame.f_code.co_qualname == function:
        open("died", "w").close()
        if how == "raises":
            raise AttributeError("a name of a newer torch")
        os.kill(os.getpid(), signal.SIGKILL)


if how == "raises" or (is_last and not os.path.exists("died")):
    sys.setprofile(die_on_entry)
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
if api == "trainer":
    trainer = holdfast.Trainer(
        layers=list(model),
        loss=torch.nn.functional.mse_loss,
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.1),
        data=[(torch.ones(4), torch.zeros(4))] * 8,
        microbatch_size=1,
        microbatches=2,
    )
    for step in trainer.steps(until=3):
        step.run()
else:
    dist.init_process_group("gloo")
    wrapped = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in holdfast.protect(wrapped, optimizer).steps(until=3):
        torch.nn.functional.mse_loss(wrapped(torch.ones(4)), torch.zeros(4)).backward()
        optimizer.step()
        optimizer.zero_grad()
    dist.destroy_process_group()
