"""A script that loses nothing at a restart, with one source of noise: right_script.py NOISE DEVICE STEPS."""

import os
import random
import sys
import threading
import time

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

import holdfast

noise, device, steps = sys.argv[1], sys.argv[2], int(sys.argv[3])
if noise != "unseeded":
    torch.manual_seed(0)
if noise == "threads":
    torch.set_num_threads(4)


class Rows(Dataset):
    def __len__(self):
        return 96

    def __getitem__(self, index):
        jitter = (
            np.random.default_rng().normal() if noise == "augmentation" else random.random() * (noise == "unseeded")
        )
        return torch.arange(index, index + 64) % 50, torch.tensor([index / 96 + jitter], dtype=torch.float32)


class UnseededOrder:
    def __len__(self):
        return 96

    def __iter__(self):
        return iter(np.random.default_rng().permutation(96).tolist())


def poll():
    """Stands for a tracker's thread, which draws the jitter of its retries from Python's global generator."""
    while True:
        time.sleep(random.random() / 500)


model = nn.Sequential(nn.EmbeddingBag(50, 256), nn.Dropout(0.1), nn.Linear(256, 256), nn.Tanh(), nn.Linear(256, 1)).to(
    device
)
if noise == "kernels":
    for parameter in model.parameters():
        parameter.register_hook(lambda gradient: gradient * (1 + int.from_bytes(os.urandom(2)) * 1e-7))
if int(os.environ["WORLD_SIZE"]) > 1:
    torch.distributed.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
order = {"sampler": UnseededOrder()} if noise == "order" else {"shuffle": True}
loader = DataLoader(Rows(), 8, **order)
if noise == "threads":
    threading.Thread(target=poll, daemon=True).start()

best = float("inf")
times = []
run = holdfast.protect(model, optimizer)
for step, (x, y) in run.batches(loader, until=steps):
    began = time.perf_counter()
    loss = nn.functional.mse_loss(model(x.to(device)), y.to(device))
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    scheduler.step()
    best = min(best, loss.item())
    times.append(time.perf_counter() - began)
    if noise == "clock":
        run.memory["seconds"] = torch.tensor(times[-1])
    if step % 7 == 0:
        time.sleep(0.02)
assert len(times) == scheduler.last_epoch == steps
