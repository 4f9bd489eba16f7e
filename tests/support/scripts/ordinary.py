"""A generated program with habits that defeat guesses: `ordinary.py API SEED [plain]`. It prints its final state.

Its layers count, read and reset buffers in some steps. Its stream takes values from iterators, closures and generators.
It holds lazy modules and objects whose attributes raise, and prints which of them were touched.
"""

import argparse
import collections
import dataclasses
import importlib.abc
import importlib.util
import itertools
import json
import math
import random
import sys
import types

import datasets
import torch
from torch import nn

api = sys.argv[1]
choices = random.Random(int(sys.argv[2]))
is_plain = "plain" in sys.argv
STEPS = 12
MICROBATCHES = 2
touched = []


# ---- objects that must be left alone ----------------------------------------------------------------


def refuse(self, *arguments):
    frames = []
    frame = sys._getframe(1)
    while frame is not None and len(frames) < 3:
        frames.append(f"{frame.f_code.co_filename}:{frame.f_lineno}")
        frame = frame.f_back
    if any("/holdfast/" in name for name in frames):
        touched.append([type(self).__name__, *frames])
        raise RuntimeError("only the script may use this object")
    raise AttributeError(arguments)


METHODS = ("__len__", "__iter__", "__bool__", "__repr__", "__getitem__", "__reduce_ex__", "__deepcopy__")
METHODS += ("keys", "items", "values", "clear", "update", "extend", "copy")
REFUSING = {"__getattr__": refuse, **dict.fromkeys(METHODS, refuse)}


class Proxy:
    __class__ = property(refuse)
    __dict__ = property(refuse)
    __getattr__ = refuse


@dataclasses.dataclass
class Settings:
    size: int = 1
    state_dict = property(refuse)
    optimizer = property(refuse)


class Absent(importlib.abc.Loader):
    exec_module = refuse


def lazy_module(name):
    spec = importlib.util.spec_from_loader(name, importlib.util.LazyLoader(Absent()))
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    spec.loader.exec_module(module)
    return module


def hostile():
    bases = {object: (), dict: ({"a": 1},), list: ([1],), set: ({1},), argparse.Namespace: (), types.ModuleType: ("m",)}
    made = [type(f"Refusing{base.__name__}", (base,), REFUSING)(*arguments) for base, arguments in bases.items()]
    made += [Proxy(), Settings()]
    choices.shuffle(made)
    return {f"held{number}": choices.choice([thing, [thing], {"key": thing}]) for number, thing in enumerate(made)}


def holding(owner):
    vars(owner).update(hostile())
    return owner


def add_lazy_modules():
    for number in range(150):  # Holdfast lists the imports only of a large library.
        sys.modules[f"toolkit{number}"] = types.ModuleType(f"toolkit{number}")
    sys.modules["toolkit_extra"] = type("Lazy", (types.ModuleType,), {"__getattr__": refuse})("toolkit_extra")
    sys.modules["toolkit_proxy"] = Proxy()
    globals()["postponed"] = lazy_module("toolkit_postponed")


# ---- the model --------------------------------------------------------------------------------------

COUNTS = [
    lambda layer, counts: layer.uses.add_(counts),
    lambda layer, counts: layer.uses.index_add_(0, torch.arange(4), counts),
    lambda layer, counts: layer.uses.scatter_add_(0, torch.arange(4), counts),
]
RESETS = [
    lambda layer: layer.uses.zero_(),
    lambda layer: layer.uses.data.fill_(1),
    lambda layer: layer.uses.copy_(layer.uses // 2),
    lambda layer: setattr(layer, "uses", torch.zeros_like(layer.uses)),
    lambda layer: None,
]


class Counting(nn.Linear):
    """Counts in every call. Only some calls, and never the first, read or reset the counts."""

    def __init__(self, reset):
        super().__init__(4, 4)
        uses = torch.full((4,), choices.randrange(3), dtype=choices.choice([torch.long, torch.int32, torch.float32]))
        if choices.random() < 0.7:
            self.register_buffer("uses", uses, persistent=choices.random() < 0.7)
        else:
            self.uses = uses
        self.count = choices.choice(COUNTS)
        self.reset = reset
        self.every = choices.randrange(3, 8)
        self.calls = 0
        self.recent = collections.deque(maxlen=3)
        self.statistics = {"seen": [torch.zeros(())]}
        self.noise = torch.Generator().manual_seed(choices.randrange(100))

    def forward(self, x):
        self.calls += 1
        y = super().forward(x)
        if self.calls % self.every == 0:
            y = y + self.uses / 64 + sum(self.recent) + self.statistics["seen"][0] / 64
            self.reset(self)
        self.count(self, (y > 0).sum(0).to(self.uses.dtype))
        self.recent.append(torch.rand((), generator=self.noise).item() / 8)
        self.statistics["seen"][0] += 1
        return x + y.tanh()


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.blocks = nn.ModuleList(holding(Counting(reset)) for reset in choices.sample(RESETS, len(RESETS)))
        self.head = nn.LazyLinear(4)
        self.head(torch.zeros(4))

    def forward(self, x, y):
        for block in self.blocks:
            x = block(x)
        return {"loss": (self.head(x) - y).square().mean()}


# ---- the stream -------------------------------------------------------------------------------------


def from_iterator():
    values = iter([math.sin(number) for number in range(400)])
    return lambda row: {"y": row["y"] + next(values)}


def from_cycle():
    values = itertools.cycle([0.5, -0.25, 0.125])
    return lambda row: {"y": row["y"] * next(values)}


def from_closure():
    calls = 0

    def shift(row):
        nonlocal calls
        calls += 1
        return {"x": row["x"] + calls / 100}

    return shift


def from_generator():
    values = (math.cos(number) for number in itertools.count())
    return lambda row: {"x": row["x"] - next(values)}


def from_random():
    draw = random.Random(0).random
    return lambda row: {"y": row["y"] + draw()}


def make_stream():
    values = [math.sin(3 * number) for number in range(200)]
    rows = datasets.Dataset.from_dict({"x": values, "y": values}).to_iterable_dataset()
    for make in choices.sample([from_iterator, from_cycle, from_closure, from_generator, from_random], 5):
        rows = rows.map(make())
    return rows


def collate(rows):
    return {name: torch.tensor([[row[name]] for row in rows]) * torch.arange(1.0, 5.0) / 4 for name in "xy"}


# ---- the loops --------------------------------------------------------------------------------------


def make_optimizer(parameters):
    return holding(torch.optim.SGD(parameters, lr=0.02, momentum=0.5))


def train_in_own_loop(model, loader):
    optimizer = make_optimizer(model.parameters())
    batches = itertools.islice(enumerate(loader), STEPS * MICROBATCHES)
    if not is_plain:
        batches = holdfast.protect(model, optimizer).batches(loader, until=STEPS * MICROBATCHES)
    for number, (_, batch) in enumerate(batches, 1):
        (model(**batch)["loss"] / MICROBATCHES).backward()
        if number % MICROBATCHES == 0:
            optimizer.step()
            optimizer.zero_grad()


def train_with_trainer(model, loader):
    trainer = holdfast.Trainer(
        model=model, optimizer=make_optimizer, data=loader, microbatch_size=2, microbatches=MICROBATCHES
    )
    for step in trainer.steps(until=STEPS):
        step.run()


def train_with_transformers(model, loader):
    arguments = transformers.TrainingArguments(
        "out",
        max_steps=STEPS,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=MICROBATCHES,
        learning_rate=0.02,
        use_cpu=True,
        disable_tqdm=True,
        save_strategy="no",
        report_to=[],
    )
    callbacks = [holding(type("Holding", (transformers.TrainerCallback,), {})())]
    trainer = transformers.Trainer(model, arguments, collate, loader.dataset, callbacks=callbacks)
    holding(trainer).train()


if api == "transformers":
    import transformers.trainer
elif not is_plain:
    import holdfast
torch.manual_seed(0)
network = holding(Model())
stream = torch.utils.data.DataLoader(make_stream(), 2, collate_fn=collate)
globals().update(hostile())
add_lazy_modules()
{"loop": train_in_own_loop, "trainer": train_with_trainer, "transformers": train_with_transformers}[api](
    network, stream
)
state = {name: value.tolist() for name, value in network.named_parameters()}
state |= {f"uses of {number}": block.uses.tolist() for number, block in enumerate(network.blocks)}
print("RESULT", json.dumps({"state": state, "touched": touched}))
