"""A loop with FSDP2 and tensor parallelism, a ZeroRedundancyOptimizer, or a streaming dataset, as the options say."""

import sys

import torch
import torch.distributed as dist
from common import arguments, texts
from loops import loss_of, network, parallelize, plain_batches, save_gathered, seed_all, streamed
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

torch.multiprocessing.set_start_method("fork", force=True)  # Loader workers use this script's objects.

variant = sys.argv.pop(sys.argv.index("--variant") + 1)
sys.argv.remove("--variant")
given = arguments()
dist.init_process_group("gloo")
seed_all()
replica, replicas = dist.get_rank(), dist.get_world_size()
if variant == "tensor_parallel":
    mesh = dist.device_mesh.init_device_mesh("cpu", (replicas // 2, 2), mesh_dim_names=("dp", "tp"))
    model, replica, replicas = parallelize(network(), mesh["dp"], mesh["tp"]), replica // 2, replicas // 2
else:
    model = DistributedDataParallel(network())

if variant == "zero":
    from torch.distributed.optim import ZeroRedundancyOptimizer

    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, parameters_as_bucket_view=True, lr=1e-2)
else:
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)

if variant in ("shuffle_buffer", "stateful"):
    from datasets.distributed import split_dataset_by_node
    from torchdata.stateful_dataloader import StatefulDataLoader

    data = streamed(40).with_format("torch")
    if variant == "stateful":
        loader = StatefulDataLoader(split_dataset_by_node(data, replica, replicas), batch_size=4)
    else:
        data = split_dataset_by_node(data.shuffle(seed=1, buffer_size=6), replica, replicas)
        loader = DataLoader(data, batch_size=5, num_workers=2)
else:
    loader = DataLoader(data := texts(40), batch_size=4, sampler=DistributedSampler(data, replicas, replica))

if given.plain:
    batches = plain_batches(loader, given.steps)
else:
    import holdfast  # changed

    batches = holdfast.protect(model, optimizer, scheduler).batches(loader, until=given.steps)  # changed
for _, batch in batches:
    loss_of(model, batch).backward()
    optimizer.step()
    scheduler.step()
    optimizer.zero_grad()
save_gathered(given, model)
dist.destroy_process_group()
