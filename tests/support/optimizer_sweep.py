"""Compares one optimizer in a threaded job with a plain loop, bit for bit.

One block uses a parameter in only some microbatches, so its gradient is None in the first steps and in later ones.
"""

import inspect
from functools import partial

import pytorch_optimizer
import torch
from torch import nn

from holdfast.benchmarks.testing.final_state import differences, put_together
from holdfast.runtime.trainer.api import _label

from support.threaded_job import ThreadedJob

STEPS = 12
SLICED = {"tensor_slices": 2, "tensor_plan": {"blocks.*.up": "colwise", "blocks.*.down": "rowwise"}}
LAYOUTS = {
    "one rank": (1, {}),
    "replicas": (2, {"stages": 1}),
    "stages": (2, {"stages": 2, "split": [2, 2]}),
    "interleaved": (2, {"stages": 2, "interleave": 2}),
    "elastic": (2, {"stages": 1, "elastic": True}),
    "zero1": (2, {"stages": 1, "zero": 1}),
    "zero2": (2, {"zero": 2}),
    "zero3": (2, {"zero": 3}),
    "stages, zero1": (4, {"stages": 2, "split": [2, 2], "zero": 1}),
    "tensor": (2, {"tensor_parallel": 2, **SLICED}),
}
WITH_IMAGE = {3: (1,), 4: (0, 1), 7: (0,), 8: (1,), 11: (0, 1)}
"""The microbatches of each step that use the optional parameters."""
INPUTS, TARGETS = torch.randn(2, STEPS, 2, 4, 8, generator=torch.Generator().manual_seed(0))
for step in range(STEPS):
    for index in range(2):
        INPUTS[step, index, :, 0] = 100.0 if index in WITH_IMAGE.get(step + 1, ()) else 0.0


class Block(nn.Module):
    def __init__(self, tower):
        super().__init__()
        self.up = nn.Linear(8, 32)
        self.down = nn.Linear(32, 8)
        self.tower = nn.Linear(8, tower) if tower else None

    def forward(self, hidden):
        mixed = self.down(self.up(hidden[:, 1:].tanh().repeat(1, 2)[:, :8]).tanh())
        if self.tower is not None and hidden[0, 0] > 50:
            mixed = mixed + self.tower(mixed).unflatten(1, (8, -1)).mean(2)
        return hidden + mixed


class Model(nn.Module):
    def __init__(self, tower=0, tied=False):
        """`tower` is the width of the optional layer."""
        super().__init__()
        torch.manual_seed(0)
        self.blocks = nn.ModuleList([Block(0), Block(tower)])
        self.head = nn.Linear(8, 8)
        if tied:
            self.head.bias = self.blocks[0].down.bias

    def forward(self, hidden):
        for block in self.blocks:
            hidden = block(hidden)
        return self.head(hidden.tanh())


def loss_of(output, target):
    return nn.functional.mse_loss(output.float(), 10 * target.float())


def job_of(make, layout, model=None, **arguments):
    ranks, options = LAYOUTS[layout]
    inputs = INPUTS.to(arguments.get("dtype", torch.float32))
    return ThreadedJob(
        ranks,
        "exact",
        model=model or Model(),
        optimizer=make,
        loss=loss_of,
        data=torch.utils.data.TensorDataset(inputs.flatten(0, 2), TARGETS.flatten(0, 2)),
        microbatch_size=4,
        microbatches=2,
        shuffle=False,
        **options | arguments,
    )


def weights_of(job):
    entries = (entry for engine in job.engines for entry in engine.entries() if entry.state == "weight")
    found = put_together((_label(entry, divided=True), entry.tensor) for entry in entries)
    return {name.partition(".")[2]: weight for name, weight in found.items()}


def plain_weights(make, model=None, *, steps=STEPS, microbatches=2, clip_norm=None, master_weights=False):
    model = model or Model()
    updated = weights = list(model.parameters())
    if master_weights:
        updated = [nn.Parameter(weight.detach().clone()) for weight in weights]
        model.bfloat16()
    optimizer = make(updated)
    for inputs, targets in zip(INPUTS[:steps].to(weights[0].dtype), TARGETS, strict=False):
        model.zero_grad()
        for pair in zip(inputs.view(microbatches, -1, 8), targets.view(microbatches, -1, 8), strict=True):
            (loss_of(model(pair[0]), pair[1]) / microbatches).backward()
        for master, weight in zip(updated, weights, strict=True):
            master.grad = None if weight.grad is None else weight.grad.float()
        if clip_norm:
            nn.utils.clip_grad_norm_(updated, clip_norm)
        optimizer.step()
        for master, weight in zip(updated, weights, strict=True):
            weight.data.copy_(master.data)
    return {name: weight.detach() for name, weight in model.named_parameters()}


def assert_plain(job, make, model=None):
    assert differences(weights_of(job), plain_weights(make, model, steps=job.engines[0].step)) == []


def _built(kind, parameters, **options):
    """Supply what a constructor requires besides the parameters."""
    taken = inspect.signature(kind).parameters
    if kind.__module__.startswith("pytorch_optimizer") and "use_muon" in inspect.getsource(kind):
        parameters = [
            {"params": [p for p in parameters if (p.ndim > 1) is is_matrix], "use_muon": is_matrix}
            for is_matrix in (True, False)
        ]
    elif kind in (torch.optim.Muon, pytorch_optimizer.SpectralSphere):
        parameters = [p for p in parameters if p.ndim == 2]
    elif next(iter(taken)) == "optimizer":
        parameters = torch.optim.AdamW(parameters)
    made = kind(parameters, **options, **({"num_iterations": 100} if "num_iterations" in taken else {}))
    if hasattr(made, "train"):
        made.train()
    return made


def every_optimizer():
    """A function of the parameters for each class of both packages, and for its option that clips, if it has one."""
    found = {}
    exported = {"torch": vars(torch.optim).values()}
    exported["pytorch_optimizer"] = [*vars(pytorch_optimizer).values(), *vars(pytorch_optimizer.optimizer).values()]
    for package, values in exported.items():
        for kind in values:
            is_optimizer = isinstance(kind, type) and issubclass(kind, torch.optim.Optimizer)
            if (
                is_optimizer
                and kind is not torch.optim.Optimizer
                and not inspect.isabstract(kind)
                and kind.__module__.startswith(f"{package}.")
            ):
                found[f"{package}.{kind.__name__}"] = partial(_built, kind)
                if "max_grad_norm" in inspect.signature(kind).parameters:
                    found[f"{package}.{kind.__name__}-clipping"] = partial(_built, kind, max_grad_norm=1.0)
    return dict(sorted(found.items()))
