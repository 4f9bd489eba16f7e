"""Trains with torchao's tensor subclasses, and writes a digest of each rank's weights.

    quantized.py KIND LAYOUT STEPS [--plain]

With --plain, the loop is not protected. LAYOUT is alone, ddp, fsdp, or the JSON options of a Trainer.
"""

import hashlib
import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torchao import float8, optim, quantization
from torchao.prototype.quantized_training import int8_weight_only_quantized_training

import holdfast

KIND, LAYOUT, STEPS = sys.argv[1:4]
WIDTH = 128
OPTIMIZERS = {"8-bit": optim.AdamW8bit, "4-bit": optim.AdamW4bit, "int8 training": optim._AdamW}


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.blocks = nn.Sequential(*(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(2)))

    def forward(self, inputs):
        return self.blocks(inputs)


def make_model():
    torch.manual_seed(0)
    model = Model()
    if KIND == "float8":
        config = float8.Float8LinearConfig(enable_fsdp_float8_all_gather=True, emulate=True)
        float8.convert_to_float8_training(model, config=config)
    elif KIND == "frozen int8":
        quantization.quantize_(model.blocks[0], quantization.Int8WeightOnlyConfig())
    elif KIND == "int8 training":
        quantization.quantize_(model, int8_weight_only_quantized_training())
    return model


def make_optimizer(parameters):
    return OPTIMIZERS.get(KIND, torch.optim.AdamW)(parameters, lr=0.01)


def batch(step, rank=0):
    return torch.randn(16, WIDTH, generator=torch.Generator().manual_seed(8 * step + rank))


def finish(rank, tensors):
    values = b"".join(tensor.detach().numpy().tobytes() for tensor in tensors)
    Path(f"result-{rank}").write_text(hashlib.sha256(values).hexdigest())


def with_own_loop(model):
    dist.init_process_group("gloo")
    if LAYOUT == "fsdp":
        for module in (*model.blocks, model):
            fully_shard(module)
    elif LAYOUT == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = make_optimizer(model.parameters())
    steps = range(int(STEPS)) if "--plain" in sys.argv else holdfast.protect(model, optimizer).steps(int(STEPS))
    for step in steps:
        model(batch(step, dist.get_rank())).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if KIND == "float8":
            float8.precompute_float8_dynamic_scale_for_fsdp(model)
    finish(dist.get_rank(), [model(batch(99))])
    dist.destroy_process_group()


def with_trainer(model):
    """A step has one microbatch twice, so that its mean has the bits of a plain loop."""
    if "--plain" in sys.argv:
        optimizer = make_optimizer(model.parameters())
        for step in range(int(STEPS)):
            model(batch(step)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        weights = model.state_dict()
    else:
        inputs = torch.cat([batch(step) for step in range(20) for _ in range(2)])
        trainer = holdfast.Trainer(
            model=model,
            optimizer=make_optimizer,
            data=torch.utils.data.TensorDataset(inputs, inputs),
            loss=lambda output, _: output.square().mean(),
            microbatch_size=16,
            microbatches=2,
            shuffle=False,
            **json.loads(LAYOUT),
        )
        for step in trainer.steps(until=int(STEPS)):
            step.run()
        weights = trainer.state_dict()
    if os.environ["RANK"] == "0":
        finish(0, weights.values())


torch.compiler.set_stance("force_eager")
train = with_trainer if LAYOUT.startswith("{") else with_own_loop
train(make_model())
