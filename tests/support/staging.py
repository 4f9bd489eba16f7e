"""Runs one microbatch through a split model, stage by stage in one thread, and through the unsplit model for reference.

Each stage has its own copy of the model with only its own weights, and receives only tensors from the other stages.
"""

import copy
from itertools import pairwise

import torch

from holdfast.runtime.base.device import rng
from holdfast.runtime.trainer.config import TrainerConfig
from holdfast.runtime.trainer.layer_builder import LayerBuilder
from holdfast.runtime.trainer.model.blocks import find_blocks
from holdfast.runtime.trainer.model.split import SplitModel
from holdfast.runtime.trainer.model.stage import StageSpan
from holdfast.runtime.trainer.pipeline.executor import _crossed

CPU = torch.device("cpu")


def seed(*parts):
    rng.seed(CPU, rng.key(7, *parts))


def split(model, sample, group=None, device=CPU, **options):
    """A SplitModel of a copy of `model`, traced on `sample`, and its configuration."""
    config = TrainerConfig(
        model=copy.deepcopy(model),
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.1),
        data=[],
        microbatch_size=1,
        microbatches=1,
        **options,
    )
    return SplitModel(config, device, [(sample, None)], group), config


class Pipeline:
    """The stages of a model. `cuts` lists each stage's first layer, or is a function of the number of layers."""

    def __init__(self, model, sample, cuts=None, **options):
        part, self.config = split(model, sample, **options)
        self.layers = layers = part.trace.layers
        cuts = cuts(layers) if callable(cuts) else cuts
        self.stages = []
        for first, end in pairwise([*(range(layers) if cuts is None else cuts), layers]):
            part, config = split(model, sample, **options) if first else (part, self.config)
            state = LayerBuilder(config, part.layers, part, CPU).build(range(first, end), filled=True, first=False)
            self.stages.append(
                (part, state, StageSpan(range(layers), first, end - 1, seed, config.checkpoint_activations))
            )
        self.sent = []
        """The tensors that each stage has sent for the latest microbatch."""

    def run(self, batch):
        """Return (total loss, count, gradients by name)."""
        passes, crossing = [], ()
        for part, state, span in self.stages:
            inputs = tuple(tensor.detach().clone().requires_grad_(tensor.requires_grad) for tensor in crossing)
            given = tuple(_crossed(tensor) if tensor.requires_grad else tensor for tensor in inputs)
            with torch.autocast("cpu", self.config.autocast, enabled=self.config.autocast is not None):
                crossing, scored, _ = part.forward(span, (batch, None), given, train=True)
            passes.append((state, inputs, crossing))
        self.sent = [outputs[1:] for _, _, outputs in passes[:-1]]
        total, count = scored.loss if isinstance(scored.loss, tuple) else (scored.loss, 1.0)
        gradients, incoming = {}, None
        for state, inputs, outputs in reversed(passes):
            if incoming is None:
                total.backward()
            else:
                used = [pair for pair in zip(outputs, incoming, strict=True) if pair[1] is not None]
                torch.autograd.backward([tensor for tensor, _ in used], [gradient for _, gradient in used])
            incoming = [tensor.grad for tensor in inputs]
            for (_, name), parameter in reversed(state.parameters.items()):
                if parameter.grad is not None:
                    gradients[name] = parameter.grad + gradients[name] if name in gradients else parameter.grad
                parameter.grad = None
        return total.detach().float(), count, gradients


def staged(model, sample, batch, cuts=None, **options):
    """Return (total loss, count, gradients by name). `cuts` lists each stage's first layer, by default every layer."""
    return Pipeline(model, sample, cuts, **options).run(batch)


def unsplit(model, batch, count=1.0, **defaults):
    """Return (loss times `count`, gradients by name) of a plain forward and backward, without any seeding."""
    model = copy.deepcopy(model).train()
    output = model(**copy.deepcopy(batch), **defaults)
    total = getattr(output, "loss", output).float() * count
    total.backward()
    return total.detach(), {name: p.grad for name, p in model.named_parameters() if p.grad is not None}


def plain(model, batch, count, layers, **defaults):
    """Return (loss times `count`, gradients by name) for the unsplit model, reseeded at the start of each layer."""
    model, calls = copy.deepcopy(model).train(), []

    def before(*_):
        calls.append(None)
        seed(len(calls))

    def after(*_):
        seed(*((layers - 1,) if len(calls) == layers - 2 else (len(calls), 1)))

    for block in find_blocks(model).values():
        block.register_forward_pre_hook(before)
        block.register_forward_hook(after)
    seed(0)
    return unsplit(model, batch, count, **defaults)


def assert_same_as_plain(model, sample, batch, cuts=None, *, oracle=None, **options):
    """Assert that the split model's loss and gradients are bitwise equal to those of the unsplit model or `oracle`."""
    total, count, gradients = staged(model, sample, batch, cuts, **options)
    layers = split(model, sample, **options)[0].trace.layers
    defaults = {"use_cache": False} if getattr(getattr(model, "config", None), "use_cache", False) else {}
    expected_total, expected = plain(oracle or model, batch, count, layers, **defaults)
    assert expected_total.isfinite()
    assert torch.equal(total, expected_total)
    assert gradients.keys() == expected.keys()
    differing = [name for name in expected if not torch.equal(gradients[name], expected[name])]
    assert not differing, {name: (gradients[name] - expected[name]).abs().max() for name in differing}
