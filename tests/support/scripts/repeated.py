"""A script whose setup was not written to run twice. Rank 1 is killed once, inside its own torch.save()."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import torch
import torch.distributed as dist

import holdfast

PROBE = """
import holdfast, torch
run = holdfast.protect(torch.nn.Linear(1, 1))
print("probe", run.source, list(run.steps(until=2)))
"""


class Interrupt:
    def __reduce__(self):
        if step == 6 and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return set, ()


mode, rank = sys.argv[1], int(os.environ["RANK"])
if os.path.exists("out/last.pt"):
    torch.load("out/last.pt", weights_only=False)
dist.init_process_group("gloo")
if rank and mode == "clears" and os.environ["HOLDFAST_INCARNATION"] != "0":
    print("setup sees", min(os.listdir("results")), flush=True)
    if int(os.environ["HOLDFAST_INCARNATION"]) <= 4:
        raise OSError("the storage has paused")
dist.barrier()
if not rank:
    if mode == "exits" and os.environ["HOLDFAST_INCARNATION"] != "0":
        shutil.rmtree("out", ignore_errors=True)
        sys.exit()
    shutil.rmtree("out", ignore_errors=True)
    subprocess.run(["test", "!", "-e", "out"], check=True)
    os.mkdir("out")
    log = open("out/log", "w", buffering=1)  # noqa: SIM115
    print("header", file=log)
dist.barrier()
assert Path("out/log").read_text() == "header\n"
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
average = torch.optim.swa_utils.AveragedModel(model.module)
optimizer = torch.optim.Adam(model.parameters())
for step in holdfast.protect(model, optimizer).steps(until=9):
    model(torch.randn(2, 4)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    average.update_parameters(model.module)
    if rank:
        torch.save(Interrupt(), "out/last.pt")
    else:
        print(step, file=log)
        os.makedirs(f"results/{step}", exist_ok=True)
if not rank:
    subprocess.run([sys.executable, "-c", PROBE], check=True)
