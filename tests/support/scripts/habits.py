"""A loop with twenty logging habits, a rate that depends on a lost counter, and its own checkpoints and resume.

Under plain Python it does not call Holdfast. Usage: habits.py STEPS. It writes its weights to final.txt.
"""

import collections
import csv
import dataclasses
import gzip
import itertools
import json
import logging
import os
import random
import sys
import time
from pathlib import Path

import numpy as np
import torch
from tqdm import tqdm

import holdfast


class Meter:
    def __init__(self):
        self.total = 0.0
        self.count = 0

    def update(self, value):
        self.total += value
        self.count += 1


class SavedMeter(Meter):
    def state_dict(self):
        return vars(self)


@dataclasses.dataclass(slots=True)
class Statistics:
    samples: int = 0


def counter():
    calls = 0

    def count():
        nonlocal calls
        calls += 1

    return count


class Tee:
    def __init__(self):
        self.file = open("tee.log", "a")  # noqa: SIM115

    def write(self, text):
        self.file.write(text)

    def flush(self):
        self.file.flush()


torch.manual_seed(0)
generators = [random.Random(0), np.random.RandomState(0), np.random.default_rng(0), torch.Generator().manual_seed(0)]


def draw():
    return sum(generator.random() for generator in generators[:3]) + torch.rand((), generator=generators[3]).item()


if not os.path.exists("split.pt"):  # A later setup draws other numbers from here on.
    torch.save([torch.randperm(64), draw()], "split.pt")
model = torch.nn.Linear(4, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
if os.path.exists("own/latest.pt"):
    model.load_state_dict(torch.load("own/latest.pt"))
finished = torch.optim.lr_scheduler.StepLR(torch.optim.SGD([torch.ones(1, requires_grad=True)]), 1)
finished.optimizer.step()
os.environ["TOKENS"] = "0"  # No search of the variables finds this one.

running_loss, tokens_since_log, smoothed, best, seconds = 0.0, 0, None, float("inf"), 0.0
meter, saved_meter, statistics, count_call = Meter(), SavedMeter(), Statistics(), counter()
losses, tensors, window = [], [], collections.deque(maxlen=50)
totals, classes = collections.defaultdict(float), collections.Counter()
sums, confusion = torch.zeros(2), np.zeros((4, 4))
lines, sampler = itertools.count(), np.random.default_rng(0)
log = logging.getLogger("train")
log.addHandler(logging.FileHandler("train.log", "w"))
until = int(sys.argv[1])
bar = tqdm(total=until, file=sys.stdout)
sys.stdout = Tee()
print("a header")
needs_header = not os.path.exists("table.csv")
table = open("table.csv", "a")  # noqa: SIM115
packed = gzip.GzipFile("losses.gz", "wb", mtime=0)
steps = holdfast.protect(model, optimizer).steps(until) if "RANK" in os.environ else range(until)
if os.environ.get("HOLDFAST_INCARNATION", "0") == "0":
    Path("settings.txt").write_text("written once")

for step in steps:
    began = time.time()
    batch = torch.randn(int(torch.randint(50, 150, ())), 4)
    batch *= draw() if step > 10 else 1
    os.environ["TOKENS"] = str(int(os.environ["TOKENS"]) + len(batch))
    optimizer.param_groups[0]["lr"] = 0.01 if int(os.environ["TOKENS"]) < 1200 else 0.001
    loss = model(batch).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()

    value = loss.item()
    running_loss += value
    tokens_since_log += 32
    smoothed = value if smoothed is None else 0.9 * smoothed + 0.1 * value
    if value < best:
        best, best_weights = value, {name: weight.clone() for name, weight in model.state_dict().items()}
    seconds += time.time() - began
    meter.update(value)
    saved_meter.update(value)
    statistics.samples += 8
    count_call()
    losses.append(value)
    tensors.append(loss.detach())
    window.append(value)
    totals["loss"] += value
    classes.update(batch.argmax(1).tolist())
    sums += torch.tensor([value, 1])
    confusion[step % 4, 0] += 1
    log.warning("line %d: %s", next(lines), batch[sampler.integers(50)])
    bar.update()
    print(step)
    table.write("step\n" * (needs_header and not step) + f"{step}\n")
    packed.write(b"%f" % value)
    with open("losses.csv", "a", newline="") as file:
        csv.writer(file).writerow([step, value])
    history = Path("history.json")
    history.write_text(json.dumps([*(json.loads(history.read_text()) if history.exists() else ()), value]))
    if step % 5 == 0:
        os.makedirs(f"own/step-{step}", exist_ok=step > 0)
        torch.save(model.state_dict(), "own/latest.pt")
packed.close()
Path("final.txt").write_text(repr([model.weight.tolist(), running_loss, meter.count, sums.tolist()]))
