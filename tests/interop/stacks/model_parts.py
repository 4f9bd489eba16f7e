"""A loop over FSDP1 with validation, or over pipeline stages whose tensors have the same names and shapes."""

import torch
import torch.distributed as dist
from common import arguments
from loops import save_parts, seed_all
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel, MixedPrecision, ShardingStrategy
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.distributed.pipelining import PipelineStage, Schedule1F1B

given = arguments("--fsdp1", "--orig-params", "--zero2-bf16", "--ddp")
dist.init_process_group("gloo")
seed_all()
rank, ranks, cpu = dist.get_rank(), dist.get_world_size(), torch.device("cpu")
model = nn.Sequential(nn.Linear(5, 7), nn.LayerNorm(7), nn.Dropout(0.1), nn.Linear(7, 5))
torch.manual_seed(rank)
if given.fsdp1:
    model = FullyShardedDataParallel(
        model,
        device_id=cpu,
        auto_wrap_policy=ModuleWrapPolicy([nn.LayerNorm]),
        use_orig_params=given.orig_params,
        sharding_strategy=ShardingStrategy.SHARD_GRAD_OP if given.zero2_bf16 else None,
        mixed_precision=MixedPrecision(torch.bfloat16) if given.zero2_bf16 else None,
    )
else:
    stages = 2 if given.ddp else ranks
    mesh = dist.device_mesh.init_device_mesh("cpu", (ranks // stages, stages))
    shapes = {}
    if given.ddp:
        model = nn.parallel.DistributedDataParallel(model, process_group=mesh.get_group(0))
        shapes["input_args"] = torch.zeros(4, 5, requires_grad=rank % stages > 0)
        shapes["output_args"] = torch.zeros(4, 5, requires_grad=True)
    else:
        nn.utils.parametrizations.spectral_norm(model[0])  # Inferring the shapes changes its buffers.
    stage = PipelineStage(model, rank % stages, stages, cpu, group=mesh.get_group(1), **shapes)
    schedule = Schedule1F1B(stage, 3, loss_fn=nn.functional.mse_loss)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)


def validate():
    if given.fsdp1:
        with torch.no_grad():
            model(torch.ones(2, 5))


steps = range(given.steps)
if not given.plain:
    import holdfast  # changed

    steps = holdfast.protect(model, optimizer).steps(until=given.steps)  # changed
validate()
for step in steps:
    batch = torch.randn(12, 5)
    optimizer.zero_grad()
    if given.fsdp1:
        model(batch).square().mean().backward()
    else:
        schedule.step(*[batch] * stage.is_first, target=batch if stage.is_last else None)
    optimizer.step()
    if step + 1 < given.steps:
        validate()
save_parts(given, model)
dist.destroy_process_group()
