"""A job with a Trainer, DDP or FSDP2 whose ranks fail when a test asks them to: steered.py API FOLDER [FLAG ...].

The flag "workers" adds a loader worker. With "second-loop", a protected script first trains in another loop.
"slow" makes each step take 2 s longer after the first 50.

A rank carries out the fault named in FOLDER/POINT-RANK when it next passes that point: "start", "setup" or "step". A
file named "broken" in its working directory holds an error of its device. Steps get ever slower until FOLDER/hurry
exists, which may name an earlier last step. At the end, each rank writes a digest of its state.

The files "threads", "library" and "unmounted" in the working directory make a host unfit for the job.
"""

import functools
import hashlib
import multiprocessing
import os
import socket
import subprocess
import sys
import time
from pathlib import Path

import psutil
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, TensorDataset

import holdfast
from holdfast.proto.faults import FaultKind
from holdfast.runtime.base.rank.fault_injection import fire

torch.multiprocessing.set_start_method("fork", force=True)  # Loader workers use this script's objects.

STEPS = int(os.environ.get("STEERED_STEPS", "400"))
api = sys.argv[1]
folder = Path(sys.argv[2])
rank = int(os.environ["RANK"])


def connections(pid):
    return [one for one in psutil.Process(pid).net_connections("tcp") if one.raddr]


def disconnect():
    """Break this process's connections to rank 0."""
    theirs = {(one.raddr, one.laddr) for one in connections(int((folder / "pid-0").read_text()))}
    for one in connections(os.getpid()):
        if (one.laddr, one.raddr) in theirs:
            with socket.socket(fileno=os.dup(one.fd)) as connection:
                connection.shutdown(socket.SHUT_RDWR)


def obey(place):
    if place == "setup" and Path("unmounted").exists():
        Path("mount/data").read_bytes()
    is_replacement = rank == 1 and os.environ.get("HOLDFAST_INCARNATION", "0") != "0"
    if place == "setup" and is_replacement and "finish-when-replaced" in sys.argv:
        sys.exit()
    order = folder / f"{place}-{rank}"
    if not order.exists():
        return
    fault = order.read_text()
    subprocess.run(["unlink", order], check=True)  # a file that a repeated setup deletes itself is put back
    match fault:
        case "kill-later":
            time.sleep(3)
            fire(FaultKind.KILL)
        case "disconnect":
            disconnect()
        case "kill-worker":
            multiprocessing.active_children()[0].kill()
        case "raise-after-cleanup":
            if dist.is_initialized():
                dist.destroy_process_group()
                disconnect()
            time.sleep(7)
            raise ValueError("its own error")
        case _:
            fire(FaultKind[fault.upper()])


@functools.cache
def write_pid():
    (folder / f"pid-{rank}").write_text(str(os.getpid()))


def before_step(step):
    write_pid()
    (folder / f"reached-{rank}-{step}").touch()
    obey("step")
    if (broken := Path("broken")).exists():
        raise RuntimeError(f"CUDA error: {broken.read_text()} at {os.getpid():#x}")
    if "slow" in sys.argv and step > 50 and not (folder / "hurry").exists():
        time.sleep(2)
    time.sleep(0.0 if (folder / "hurry").exists() else 0.1 if step < 150 else 0.4 if step < 250 else 1.5)


def is_last(step):
    last = (folder / "hurry").read_text() if (folder / "hurry").exists() else ""
    return bool(last) and step == int(last)


if Path("threads").exists():
    torch.set_num_threads(2)
if Path("library").exists():
    psutil.__version__ = "0.1"
torch.manual_seed(0)
inputs = torch.randn(4 * STEPS + 64, 8)
loader = DataLoader(TensorDataset(inputs, inputs.sin()), 2, num_workers=sys.argv.count("workers"))
if api == "trainer":
    obey("setup")
    trainer = holdfast.Trainer(
        layers=[lambda: nn.Linear(8, 8)] * 3,
        loss=nn.functional.mse_loss,
        optimizer=torch.optim.AdamW,
        data=loader,
        microbatch_size=2,
        microbatches=2,
        stages=int(os.environ["WORLD_SIZE"]),
    )
    for step in trainer.steps(until=STEPS):
        before_step(step.number)
        step.run()
        if is_last(step.number):
            break
    state = trainer.final_state()
else:
    obey("start")
    dist.init_process_group("gloo")
    obey("setup")
    dist.barrier()
    model = (fully_shard if api == "fsdp" else nn.parallel.DistributedDataParallel)(nn.Linear(8, 8))
    if "second-loop" in sys.argv:
        warm_up = torch.optim.SGD(model.parameters(), lr=0.1)
        for step in holdfast.protect(model, warm_up).steps(until=3):
            model(inputs[step + rank]).square().mean().backward()
            warm_up.step()
            warm_up.zero_grad()
    optimizer = torch.optim.AdamW(model.parameters())
    run = holdfast.protect(model, optimizer)
    for step, (x, y) in run.batches(loader, until=STEPS):
        before_step(step)
        nn.functional.mse_loss(model(x + rank), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        if is_last(step):
            break
    state = {name: one.to_local() if api == "fsdp" else one for name, one in model.state_dict().items()}
digest = hashlib.sha256(b"".join(state[name].numpy().tobytes() for name in sorted(state)))
(folder / f"digest-{rank}").write_text(digest.hexdigest())
