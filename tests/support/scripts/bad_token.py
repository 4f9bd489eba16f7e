"""A small job, with a Trainer or with protect(), in which some samples have a token that is out of range.

It runs on the accelerator if there is one. Each rank writes its final weights to --out.
"""

import argparse
import ctypes
import os
import threading
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors.torch import save_file
from torch import nn

import holdfast
from holdfast.launcher.agent.gpus import nvml_name

from support.cuda_mock import controls
from support.shared_gpus import share_gpus_if_needed

WORDS, DIM, STEPS = 16, 8, 24
MARKER = 2.0
parser = argparse.ArgumentParser()
parser.add_argument("api", choices=("trainer", "protect"))
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--bad", type=int, nargs="+", default=[], help="these samples fail")
parser.add_argument("--error", choices=("token", "memory", "watchdog"), default="token")
parser.add_argument("--fail-on-gpu", type=int, help="this GPU asserts in step 20, and breaks the second time")
arguments = parser.parse_args()
share_gpus_if_needed()
rank = int(os.environ.get("RANK", "0"))
accelerator = torch.accelerator.current_accelerator(check_available=True)
torch.manual_seed(0)
tokens = torch.randint(WORDS, (256,))
tokens[arguments.bad] = WORDS
targets = torch.randn(256, DIM)
targets[77, 0] = MARKER
data = torch.utils.data.TensorDataset(tokens, targets)


def abort_after_error(stream):
    """As NCCL's watchdog does, but always before any other thread has seen the error."""
    try:
        while True:
            stream.query()
    except RuntimeError:
        ctypes.CDLL(None).abort()  # without the GIL


def loss(output, target):
    gpu = arguments.fail_on_gpu
    if gpu is not None and int(nvml_name(output.device.index, os.environ)) == gpu and (target == MARKER).any():
        if os.environ["HOLDFAST_INCARNATION"] != "0":
            controls.damage(gpu, "ecc")
        output[torch.full((1,), len(output), device=output.device)]
    return nn.functional.mse_loss(output, target)


class Embedding(nn.Embedding):
    def forward(self, words):
        if arguments.error == "token" or words.max() < WORDS:
            return super().forward(words)
        if arguments.error == "memory":
            raise RuntimeError("CUDA error: out of memory")
        if arguments.error == "watchdog":
            threading.Thread(target=abort_after_error, args=(torch.cuda.current_stream(),)).start()
            super().forward(words)
            threading.Event().wait()
        return super().forward(words)


layers = [Embedding(WORDS, DIM), nn.Linear(DIM, DIM)]
if arguments.api == "trainer":
    trainer = holdfast.Trainer(
        layers=layers,
        loss=loss,
        optimizer=lambda parameters: torch.optim.AdamW(parameters, lr=0.05),
        data=data,
        microbatch_size=2,
        microbatches=2,
        shuffle=False,
    )
    for step in trainer.steps(until=STEPS):
        step.run()
    state = trainer.final_state()
else:
    where = (
        torch.device("cpu") if accelerator is None else torch.device(accelerator.type, int(os.environ["LOCAL_RANK"]))
    )
    if accelerator is not None:
        torch.accelerator.set_device_index(where)
    dist.init_process_group(dist.get_default_backend_for_device(where))
    model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers).to(where))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    sampler = torch.utils.data.DistributedSampler(data, shuffle=False)
    loader = torch.utils.data.DataLoader(data, batch_size=2, sampler=sampler, pin_memory=accelerator is not None)
    run = holdfast.protect(model, optimizer)
    for _, batch in run.batches(loader, until=STEPS):
        words, target = (part.to(where, non_blocking=True) for part in batch)
        loss(model(words), target).backward()
        optimizer.step()
        optimizer.zero_grad()
    state = model.state_dict()
arguments.out.mkdir(parents=True, exist_ok=True)
save_file({name: tensor.cpu() for name, tensor in state.items()}, arguments.out / f"{rank}.safetensors")
