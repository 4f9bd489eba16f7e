"""A loop that makes its last step hard to save, at the longest interval. With --plain it runs without Holdfast."""

import argparse
import json
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils._pytree import tree_map


class Bounded(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 1e-3})

    @torch.no_grad()
    def step(self):
        for parameter in [p for p in self.param_groups[0]["params"] if p.grad is not None]:
            state = self.state[parameter]
            state["step"] = state.get("step", 0) + 1
            state["momentum"] = state.get("momentum", 0) * 0.9 + parameter.grad
            parameter -= state["momentum"].tanh() * 1e-3 / state["step"]


parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int)
parser.add_argument("--out", type=Path)
parser.add_argument("--plain", action="store_true")
parser.add_argument("--shards", type=int, help="HSDP with this many ranks in a replica")
parser.add_argument("--extras", action="store_true", help="an average, a communication hook and another optimizer")
parser.add_argument("--perturb", type=int, help="from this step on, move a row of the embedding for a second pass")
parser.add_argument("--bad", type=int, help="this step has a NaN, and the script samples from the model after it")
parser.add_argument("--leave", type=int, help="break after this step's update")
parser.add_argument("--until", type=Path, help="steps take 0.3 s until this file exists")
arguments = parser.parse_args()
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = nn.Sequential(nn.Embedding(4000, 8), nn.Dropout(0.1), nn.Linear(8, 8))
objects = [AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9))] if arguments.extras else []
if arguments.shards:
    shape = dist.get_world_size() // arguments.shards, arguments.shards
    wrapped = fully_shard(model, mesh=dist.init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard")))
else:
    wrapped = nn.parallel.DistributedDataParallel(model)
if arguments.extras:
    wrapped.register_comm_hook(None, fp16_compress_hook)
optimizer = (Bounded if arguments.extras else torch.optim.AdamW)(model.parameters())
torch.manual_seed(1 + rank)
arguments.out.mkdir(parents=True, exist_ok=True)
if not arguments.plain:
    import holdfast

    import support.long_interval  # noqa: F401

    run = holdfast.protect(wrapped, optimizer, *objects, skip_nonfinite=True)


def one_pass(tokens, step, point):
    loss = (wrapped(tokens) - 1).square().mean()
    if not arguments.plain and arguments.until is None:
        dist.barrier()  # All ranks have committed the previous step.
    if not arguments.plain:
        run._implementation._session.injector.at(point, step)
    (loss * (torch.nan if step == arguments.bad else 1)).backward()


for step in range(arguments.steps) if arguments.plain else run.steps(arguments.steps):
    with (arguments.out / f"begun{rank}").open("a") as begun:
        print(step, file=begun)
    if arguments.until is not None and not arguments.until.exists():
        time.sleep(0.3)
    tokens = torch.randint(4, (16,))
    one_pass(tokens, step, "forward")
    if arguments.perturb is not None and step >= arguments.perturb:
        clean = model[0].weight.data.clone()
        model[0].weight.data[0] += 1
        one_pass(tokens, step, "backward")
        model[0].weight.data.copy_(clean)
    if not (arguments.plain and step == arguments.bad):
        optimizer.step()
    optimizer.zero_grad()
    for average in objects:
        average.update_parameters(model)
    if step == arguments.bad:
        torch.multinomial(model[2].bias.detach().softmax(0), 1)
    if step == arguments.leave:
        break
states = [part.state_dict() for part in (model, optimizer, *objects)]
torch.save(
    tree_map(lambda v: v.full_tensor() if isinstance(v, DTensor) else v, states), arguments.out / f"state{rank}.pt"
)
(arguments.out / f"seen{rank}.json").write_text(json.dumps({"draw": torch.rand(()).item(), "place": []}))
dist.barrier()
dist.destroy_process_group()
