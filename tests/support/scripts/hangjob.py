"""A job of three ranks under DDP, FSDP2 or Trainer, in which ranks hang or are slow at chosen steps."""

import argparse
import ctypes
import os
import socket
import struct
import subprocess
import sys
import threading
import time
from datetime import timedelta
from pathlib import Path

import psutil
import torch
import torch.distributed as dist
from torch import nn

import holdfast

parser = argparse.ArgumentParser()
parser.add_argument("api", choices=("ddp", "fsdp2", "trainer"))
parser.add_argument("faults", nargs="*", help="the function that is called in step 5, in step 10, and so on")
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--seconds", type=float, default=0, help="how long a slow rank takes")
parser.add_argument("--always", action="store_true", help="repeat a fault after a recovery")
parser.add_argument("--setups", nargs="*", default=(), help="what rank 0 calls in its first repeated setup, and so on")
parser.add_argument("--timeout", type=lambda text: timedelta(seconds=float(text)), help="of the process group")
arguments = parser.parse_args()
RANK = int(os.environ["RANK"])
STEPS = 24
SO_ATTACH_FILTER = 26


def mismatch():
    dist.barrier()


def leave():
    """Enter the collectives with which a Trainer ends its loop."""
    next(iter(make_trainer().steps(until=1)))


def stuck():
    """Make the kernel drop every packet that arrives on the present connections with rank 2."""
    peer = psutil.Process(int((arguments.out / "pid2").read_text()))
    ends = {(one.raddr, one.laddr) for one in peer.net_connections("tcp")}
    drop = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
    for one in psutil.Process().net_connections("tcp"):
        if (one.laddr, one.raddr) in ends:
            with socket.socket(fileno=os.dup(one.fd)) as connection:
                connection.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(drop)))


def block():
    threading.Event().wait()


def compute():
    end = time.monotonic() + arguments.seconds
    while time.monotonic() < end:
        torch.ones(200, 200) @ torch.ones(200, 200)


def write():
    with (arguments.out / "export").open("wb", buffering=0) as file:
        for _ in range(int(arguments.seconds * 5)):
            file.write(bytes(10_000))
            os.fsync(file.fileno())
            time.sleep(0.2)


def sleep():
    time.sleep(arguments.seconds)


def delegate():
    """Let a process in the background download something, and wait without a timer."""
    code = f"import time\nfor _ in range({int(arguments.seconds * 5)}): print('x' * 50_000); time.sleep(0.2)"
    command = ["sh", "-c", '"$@" > download &', "sh", sys.executable, "-c", code]
    subprocess.run(command, cwd=arguments.out, stderr=subprocess.PIPE, check=True)


def misbehave(step):
    if step % 5 == 3:
        (arguments.out / f"pid{RANK}").write_text(str(os.getpid()))
    fault = {5 * number: globals()[name] for number, name in enumerate(arguments.faults, 1)}.get(step)
    fired = arguments.out / f"fired{step}"
    if fault in (compute, write, sleep):
        if RANK == 0:
            fault()
        dist.barrier()
    elif fault and RANK == 1 and (arguments.always or not fired.exists()):
        fired.touch()
        fault()


def layer():
    return nn.Sequential(nn.Linear(12, 12), nn.Dropout(0.1))


def make_trainer():
    values = torch.linspace(-1, 1, 64 * 12).view(64, 12)
    data = torch.utils.data.TensorDataset(values, values.sin())
    shape = {"stages": 3, "microbatch_size": 2, "microbatches": 4}
    return holdfast.Trainer(
        layers=[layer] * 3, loss=nn.functional.mse_loss, optimizer=torch.optim.AdamW, data=data, **shape
    )


def train_with_trainer():
    trainer = make_trainer()
    for step in trainer.steps(until=STEPS):
        misbehave(step.number)
        step.run()
    return trainer.final_state()


def train_with_protect():
    torch.manual_seed(0)
    model = nn.Sequential(layer(), layer())
    if arguments.api == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    else:
        from torch.distributed.fsdp import fully_shard

        fully_shard(model[0], mesh=(mesh := dist.init_device_mesh("cpu", (3,))))
        fully_shard(model, mesh=mesh)
    torch.manual_seed(RANK)
    optimizer = torch.optim.AdamW(model.parameters())
    run = holdfast.protect(model, optimizer)
    for step in run.steps(until=STEPS):
        misbehave(step)
        model(torch.randn(4, 12)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    dist.barrier()
    return {name: one.to_local() if arguments.api == "fsdp2" else one for name, one in model.state_dict().items()}


arguments.out.mkdir(parents=True, exist_ok=True)
dist.init_process_group("gloo", timeout=arguments.timeout)
if setup := dict(enumerate(arguments.setups, 1)).get(int(os.environ["HOLDFAST_INCARNATION"])):
    if RANK == 0:
        globals()[setup]()
    dist.barrier()
state = train_with_trainer() if arguments.api == "trainer" else train_with_protect()
torch.save(state, arguments.out / f"state{RANK}.pt")
dist.destroy_process_group()
