"""The loop that wrote `stream` in e2393a22-protect: a stream's anchor, a history, and tensor subclasses.

Usage: holdfast run stream.py. The weights after each step go to expected.json.
"""

import json
from pathlib import Path

import datasets
import torch

import holdfast


class Scaled(torch.Tensor):
    @staticmethod
    def __new__(cls, codes, scale):
        return torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32)

    def __init__(self, codes, scale):
        self.codes = codes
        self.scale = scale

    def __tensor_flatten__(self):
        return ["codes", "scale"], None

    @classmethod
    def __tensor_unflatten__(cls, inner, context, outer_size, outer_stride):
        return cls(**inner)

    @classmethod
    def __torch_dispatch__(cls, func, types, args, kwargs=None):
        assert func is torch.ops.aten.detach.default, func
        return cls(args[0].codes, args[0].scale)


class SignMomentum(torch.optim.Optimizer):
    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            empty = Scaled(torch.zeros_like(parameter, dtype=torch.int8), torch.zeros(()))
            momentum = self.state[parameter].setdefault("momentum", empty)
            update = momentum.codes * momentum.scale / 2 + parameter.grad
            momentum.codes.copy_(update.sign())
            momentum.scale.copy_(update.abs().mean())
            parameter.sub_(update, alpha=0.1)


def features(row):
    return {"x": torch.tensor([1.0, 2.0, 3.0]).mul(row["index"]).sin()}


weights = {}
torch.manual_seed(0)
stream = datasets.Dataset.from_dict({"index": range(400)}).to_iterable_dataset(4)
loader = torch.utils.data.DataLoader(stream.shuffle(seed=0, buffer_size=4).map(features), batch_size=4)
model = torch.nn.Linear(3, 2, bias=False)
model.frozen = torch.nn.Parameter(Scaled(torch.tensor([3, -2], dtype=torch.int8), torch.rand(())), requires_grad=False)
optimizer = SignMomentum([model.weight], {"lr": 0.1})
run = holdfast.protect(model, optimizer)
for step, batch in run.batches(loader, until=24):
    run.memory.setdefault("seen", []).extend(batch["index"].tolist())
    target = model.frozen.codes * model.frozen.scale * sum(run.memory["seen"]) / 10_000
    (model(batch["x"]) - target).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    tensors = {"weight": model.weight, "frozen.codes": model.frozen.codes, "frozen.scale": model.frozen.scale}
    weights[step + 1] = {name: value.flatten().tolist() for name, value in tensors.items()}
Path("expected.json").write_text(json.dumps({"weights": weights}))
