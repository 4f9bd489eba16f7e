"""A DDP loop of short steps whose variable `late` first changes in step 151. `plain` runs it without Holdfast.

It ends inside a library, so nothing shows that the loop may be left.
"""

import argparse
import sys

import torch


def end_after(step):
    if step == 400:
        if not torch.distributed.get_rank():
            print(late, model.module.weight.tolist())
        parser = argparse.ArgumentParser(add_help=False, usage=argparse.SUPPRESS)
        parser.add_argument("--end", action="help", help=argparse.SUPPRESS)
        parser.parse_args(["--end"])


torch.distributed.init_process_group("gloo")
torch.manual_seed(torch.distributed.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters())
steps = range(1000)
if sys.argv[1] != "plain":
    import holdfast

    steps = holdfast.protect(model, optimizer).steps(1000)
late = 0
for step in steps:
    end_after(step)
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    late += step >= 150
