"""Ordinary scripts that come close to one of Holdfast's rules get plain PyTorch's result over several launches."""

import sys
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from support.jobs import Ended, execute, job

pytestmark = [pytest.mark.job, pytest.mark.long]

COMMON = """
import os, sys, uuid
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import holdfast

until = int(sys.argv[1])
is_plain = "plain" in sys.argv
ranks = int(os.environ.get("WORLD_SIZE", 1))
torch.manual_seed(0)
torch.set_default_dtype(torch.float64)
inputs = torch.randn(256, 8)
targets = inputs.roll(1, dims=1)
data = TensorDataset(inputs, targets)
Optimizer = torch.optim.Adam

def option(step):
    return 0.5 if step > 6 else 1.0

def hook(optimizer, *_):
    pass

def weights_of(optimizer):
    return [weight for group in optimizer.param_groups for weight in group["params"]]

class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(8, 8)

    def forward(self, x):
        return x + self.linear(x).tanh()

def before_plain_step(step):
    pass
"""
TRAINER = """
model = nn.Sequential(*(Block() for _ in range(8)))

def make_optimizer(parameters):
    optimizer = Optimizer(parameters, lr=0.01)
    optimizer.register_step_pre_hook(hook)
    return optimizer

if is_plain:
    optimizer = make_optimizer(model.parameters())
    for step in range(until):
        before_plain_step(step + 1)
        for x, y in zip(inputs.view(-1, 4, 4, 8)[step], targets.view(-1, 4, 4, 8)[step]):
            (nn.functional.mse_loss(model(x), y) / 4).backward()
        optimizer.step()
        optimizer.zero_grad()
    weights = model.state_dict()
else:
    trainer = holdfast.Trainer(
        model=model, optimizer=make_optimizer, loss=nn.functional.mse_loss, data=data, microbatch_size=4,
        microbatches=4, shuffle=False, validation=TensorDataset(inputs[:22], targets[:22]), validate_every=5,
    )
    for step in trainer.steps(until=until):
        step.run()
    weights = trainer.state_dict()
if weights:
    torch.save(dict(weights), "weights.pt")
"""
LOOP = """
model = Block()
optimizer = Optimizer(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 5, 0.5)
own = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
own = {name: own[name] for name in globals().get("SAVED", ())}
if own and os.path.exists("own.pt"):
    for name, state in torch.load("own.pt").items():
        own[name].load_state_dict(state)
loader = DataLoader(data, batch_size=16)
if is_plain:
    batches = zip(range(until), loader)
else:
    batches = holdfast.protect(model, optimizer, scheduler).batches(loader, until=until)
for step, batch in batches:
    x, y = (batch["x"], batch["y"]) if isinstance(batch, dict) else batch
    nn.functional.mse_loss(model(x.double()), y.double()).backward()
    optimizer.step()
    optimizer.zero_grad()
    scheduler.step()
    if own:
        torch.save({name: value.state_dict() for name, value in own.items()}, "own.pt")
torch.save(model.state_dict(), "weights.pt")
"""
REPLICAS = """
model = Block()
optimizer = Optimizer(model.parameters(), lr=0.01)
size, accumulation = batch_of(ranks)
if is_plain:
    for x, y in DataLoader(data, batch_size=16):
        nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
else:
    torch.distributed.init_process_group("gloo")
    replica = nn.parallel.DistributedDataParallel(model)
    loader = DataLoader(data, batch_size=size, sampler=DistributedSampler(data, shuffle=False))
    run = holdfast.protect(replica, optimizer, accumulation=accumulation)
    for epoch in run.epochs(1):
        for step, (x, y) in run.batches(loader):
            (nn.functional.mse_loss(replica(x), y) / run.accumulation).backward()
            if (run.batch + 1) % run.accumulation == 0:
                optimizer.step()
                optimizer.zero_grad()
if os.environ.get("RANK", "0") == "0":
    torch.save(model.state_dict(), "weights.pt")
"""

SHARED_WEIGHT = """
class Block(Block):
    def forward(self, x):
        return x + nn.functional.linear(self.linear(x).relu_(), self.linear.weight.t()) / 4
"""
GRADIENT_IN_PLACE = """
class Halved(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        return x.clone()

    @staticmethod
    def backward(context, gradient):
        return gradient.mul_(0.5)

class Block(Block):
    def forward(self, x):
        x = Halved.apply(x)
        return x + torch.utils.checkpoint.checkpoint(self.linear, x, use_reentrant=False)

import torch.utils.checkpoint
"""
OWN_INITIALIZATION = """
class Block(Block):
    def __init__(self):
        super().__init__()
        self.reset_parameters()

    def reset_parameters(self):
        nn.init.xavier_uniform_(self.linear.weight)
        self.linear.bias.data.zero_()
        self.scale = option(until)

    def forward(self, x):
        return x + self.scale * self.linear(x).tanh()

def before_plain_step(step):
    for block in model:
        block.scale = option(step)
"""
ANNEALED_LAYER = """
class Block(Block):
    calls = 0

    def forward(self, x):
        if self.training:
            self.calls += 1
        return x + self.linear(x).tanh() * min(1, self.calls / 40)
"""
OPTIMIZER_WITH_HISTORY = """
class Optimizer(torch.optim.SGD):
    def __init__(self, parameters, lr):
        super().__init__(parameters, lr=lr)
        self.rates = []

    def step(self):
        self.rates.append(0.1 / (1 + len(self.rates)))
        self.param_groups[0]["lr"] = sum(self.rates[-3:])
        super().step()
"""
OPTIMIZER_WITH_SCALES = """
class Optimizer(torch.optim.SGD):
    def __init__(self, parameters, lr):
        super().__init__(parameters, lr=lr)
        self.scales = []

    def step(self):
        if not self.scales:
            self.scales = [10 / weight.numel() for weight in weights_of(self)]
        for weight, scale in zip(weights_of(self), self.scales):
            weight.grad.mul_(scale)
        super().step()
"""
MIXED_WEIGHTS = """
class Block(Block):
    def __init__(self):
        super().__init__()
        self.frozen = nn.Linear(8, 8).requires_grad_(False)
        self.rare = nn.Linear(8, 8)
        self.linear.weight.register_hook(lambda gradient: gradient.tril())

    def forward(self, x):
        x = x + self.linear(self.frozen(x)).tanh()
        return x + self.rare(x).tanh() if x[0, 0] > 1 else x
"""
CLIP_EACH = """
def hook(optimizer, *_):
    for weight in weights_of(optimizer):
        nn.utils.clip_grad_norm_(weight, 0.1)
"""
CLIP_EACH_BY_NUMBER = """
def hook(optimizer, *_):
    for weight in weights_of(optimizer):
        weight.grad.div_(max(1.0, weight.grad.norm().item() / 0.1))
"""
LOG_AND_SCALE = """
def hook(optimizer, *_):
    print(sum(weight.grad.norm().item() ** 2 for weight in weights_of(optimizer)) ** 0.5)
    for weight in weights_of(optimizer):
        weight.grad.mul_(0.5)
"""
LOG_AND_DECAY = """
def hook(optimizer, *_):
    print(nn.utils.get_total_norm([weight.grad for weight in model.parameters() if weight.grad is not None]))
    for weight in weights_of(optimizer):
        weight.grad.nan_to_num_().add_(weight.detach().sign(), alpha=0.01)
"""
TABLE = """
import datasets
inputs = inputs.float().double()
targets = targets.float().double()
table = datasets.Dataset.from_dict({"x": inputs.tolist(), "y": targets.tolist()})
"""
RANDOM_IDS = TABLE + 'data = table.map(lambda row: {"id": str(uuid.uuid4())}).with_format("torch")\n'
SCRATCH_FILES = (
    TABLE
    + """
path = os.path.abspath(f"scratch-{uuid.uuid4()}/rows.parquet")
os.mkdir(os.path.dirname(path))
table.to_parquet(path)
data = datasets.IterableDataset.from_parquet(path, cache_dir="cache").with_format("torch")
"""
)
LONGER_GENERATOR = (
    TABLE
    + """
def rows(count):
    for at in range(count):
        yield {"x": inputs[at].tolist(), "y": targets[at].tolist()}

data = datasets.IterableDataset.from_generator(rows, gen_kwargs={"count": 16 * until + 16}).with_format("torch")
"""
)
TRAINERS_STREAM = (
    TABLE
    + """
data = table.to_iterable_dataset(4).map(
    lambda row: {"input": torch.tensor(row["x"]), "labels": torch.tensor(row["y"])}, remove_columns=["x", "y"]
)
"""
)
WARM_OPTIMIZER = """
def Optimizer(parameters, lr):
    optimizer = torch.optim.Adam(parameters, lr=lr)
    for _ in range(25):
        model(inputs).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return optimizer
"""


@dataclass(frozen=True)
class Launch:
    """One `holdfast run` in the experiment's folder, or else a `holdfast ckpt` command."""

    ranks: int = 1
    until: int = 12
    fault: str = ""
    options: str = ""
    code: int = 0
    command: str = ""


PIPELINE = (Launch(2),)
KILLED_STAGE = (Launch(2, fault="rank=1,step=8,at=backward", options="--snapshot-every 1"),)
CONTINUED = (Launch(until=6), Launch())
FEWER_RANKS = (Launch(2, until=6), Launch())
REQUEUED = (Launch(fault="rank=0,step=8", options="--max-restarts 0 --snapshot-every 1", code=1), Launch())
SHRUNK = (replace(REQUEUED[0], ranks=2), Launch())
SHRUNK_BY_SCRIPT = (SHRUNK[0], Launch(code=2), Launch(options="--no-keep-global-batch"))
SAME_DATA = (Launch(until=6), Launch(code=2), Launch(options="--resume-map data=saved"))
EVERY_THIRD = "--checkpoint-every 3 --checkpoint-keep 9 --snapshot-every 3"
BEHIND_OWN = (Launch(fault="rank=0,step=8", options=f"--max-restarts 0 {EVERY_THIRD}", code=1), Launch())
ROLLED_BACK = (Launch(until=6), Launch(until=9), Launch(command="rollback run 6"), Launch())
BRANCHED = (Launch(until=6), Launch(until=9), Launch(options="--experiment branch --resume run/step-00000006"))
ALL_SAVED = 'SAVED = ("model", "optimizer", "scheduler")\n'

SCRIPTS = {
    "a weight with two uses": (SHARED_WEIGHT + TRAINER, KILLED_STAGE),
    "a gradient that is changed in place": (GRADIENT_IN_PLACE + TRAINER, FEWER_RANKS),
    "an option that reset_parameters() stores": (OWN_INITIALIZATION + TRAINER, FEWER_RANKS),
    "a layer that counts its calls": (ANNEALED_LAYER + TRAINER, KILLED_STAGE),
    "an optimizer with a history": (OPTIMIZER_WITH_HISTORY + TRAINER, FEWER_RANKS),
    "an optimizer with a number for each weight": (OPTIMIZER_WITH_SCALES + TRAINER, FEWER_RANKS),
    "frozen, rare and hooked weights": (MIXED_WEIGHTS + TRAINER, KILLED_STAGE),
    "a stream of rows in a pipeline": (TRAINERS_STREAM + TRAINER, FEWER_RANKS),
    "a hook that clips each weight": (CLIP_EACH + TRAINER, PIPELINE),
    "a hook that clips each weight by a number": (CLIP_EACH_BY_NUMBER + TRAINER, PIPELINE),
    "a hook that logs a norm and scales": (LOG_AND_SCALE + TRAINER, PIPELINE),
    "a hook that logs the model's norm and decays": (LOG_AND_DECAY + TRAINER, PIPELINE),
    "a table with random ids": (RANDOM_IDS + LOOP, REQUEUED),
    "a stream from a scratch folder": (SCRATCH_FILES + LOOP, REQUEUED),
    "a generator whose argument is the run's length": (LONGER_GENERATOR + LOOP, SAME_DATA),
    "a batch that is divided by the ranks": ("batch_of = lambda ranks: (8 // ranks, 2)" + REPLICAS, SHRUNK_BY_SCRIPT),
    "an accumulation that is divided by the ranks": ("batch_of = lambda ranks: (4, 4 // ranks)" + REPLICAS, SHRUNK),
    "a fixed batch on fewer ranks": ("batch_of = lambda ranks: (4, 2)" + REPLICAS, SHRUNK),
    "a newer checkpoint of the script": (ALL_SAVED + LOOP, BEHIND_OWN),
    "a newer checkpoint without the scheduler": ('SAVED = ("model", "optimizer")' + LOOP, BEHIND_OWN),
    "a newer checkpoint of the weights": ('SAVED = ("model",)' + LOOP, BEHIND_OWN),
    "an optimizer that the setup has stepped": (WARM_OPTIMIZER + LOOP, CONTINUED),
    "a rollback behind the script's checkpoint": (ALL_SAVED + LOOP, ROLLED_BACK),
    "a branch behind the script's checkpoint": (ALL_SAVED + LOOP, BRANCHED),
}


def ckpt(folder: Path, command: str) -> Ended:
    return execute(folder, [sys.executable, "-m", "holdfast.launcher.cli", "ckpt", *command.split()])


def start(launch: Launch, folder: Path, script: Path) -> Ended:
    if launch.command:
        return ckpt(folder, launch.command)
    options = ("--experiment", "run", *launch.options.split())
    faults = [launch.fault] if launch.fault else None
    return job(folder, launch.ranks, script, str(launch.until), faults=faults, options=options, keeps_batch=True)


@pytest.mark.slow("starts several jobs in sequence")
@pytest.mark.parametrize("name", SCRIPTS)
def test_the_weights_and_their_export_are_those_of_plain_pytorch(name, tmp_path):
    source, launches = SCRIPTS[name]
    if "import datasets" in source:
        pytest.importorskip("datasets")
    script = tmp_path / "train.py"
    script.write_text(COMMON + source)
    plain = execute(tmp_path / "plain", [sys.executable, str(script), "12", "plain"])
    assert plain.code == 0, plain.err
    expected = torch.load(plain.folder / "weights.pt")

    folder = tmp_path / "job"
    for launch in launches:
        ended = start(launch, folder, script)
        assert ended.code == launch.code, ended.err
    torch.testing.assert_close(torch.load(folder / "weights.pt"), expected)

    exported = ckpt(folder, f"export {'branch' if launches is BRANCHED else 'run'} exported")
    assert exported.code == 0, exported.err
    torch.testing.assert_close(load_file(folder / "exported" / "model.safetensors"), expected)
