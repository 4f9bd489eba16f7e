"""A pipeline of torch.distributed.pipelining with tied embeddings, whose stages follow from the world size.

own_pipeline.py SCHEDULE REPLICAS STEPS [PAUSE_S]

With several chunks on a rank, it passes their modules to protect() instead of the stages.
If the file that GATE names exists, the job waits in step GATE_STEP until it is removed.
"""

import os
import sys
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

LAYERS = 9
GATE_STEP = 12
BATCH = 24


class Model(nn.Module):
    def __init__(self, index=0, count=1):
        super().__init__()
        torch.manual_seed(0)
        embed = nn.Embedding(11, 6)
        head = nn.Linear(6, 11, bias=False)
        head.weight = embed.weight
        layers = {str(number): nn.Linear(6, 6) for number in range(LAYERS)}
        self.embed = embed if index == 0 else None
        self.layers = nn.ModuleDict(
            {key: layer for key, layer in layers.items() if int(key) * count // LAYERS == index}
        )
        self.head = head if index == count - 1 else None
        self.double()

    def forward(self, x):
        x = self.embed(x) if self.embed else x
        for layer in self.layers.values():
            x = x + layer(x).tanh()
        return self.head(x) if self.head else x


def loader_of(replica, replicas):
    data = torch.randint(11, (5 * BATCH, 2), generator=torch.Generator().manual_seed(1))
    return DataLoader(data, BATCH // replicas, sampler=DistributedSampler(data, replicas, replica))


def optimizer_of(parameters):
    groups = [{"params": [p for p in parameters if p.dim() == dim], "lr": 0.01 * dim} for dim in (1, 2)]
    optimizer = torch.optim.AdamW(groups)
    return optimizer, torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 100)


def plain_weights(steps, update=lambda step, model, optimizer: optimizer.step()):
    model = Model()
    optimizer, scheduler = optimizer_of(list(model.parameters()))
    loader = loader_of(0, 1)
    for step in range(steps):
        loader.sampler.set_epoch(step // len(loader))
        x, y = list(loader)[step % len(loader)].T
        nn.functional.cross_entropy(model(x), y).backward()
        update(step + 1, model, optimizer)
        scheduler.step()
        optimizer.zero_grad()
    return model.state_dict()


def main(kind, replicas, steps, pause_s=0):
    from torch.distributed import pipelining

    import holdfast

    dist.init_process_group("gloo")
    ranks = dist.get_world_size() // replicas
    mesh = dist.device_mesh.init_device_mesh("cpu", (replicas, ranks))
    replica, rank = mesh.get_coordinate()
    count = ranks if kind == "1F1B" else 2 * ranks
    indices = (rank, count - 1 - rank) if kind == "ZBVZeroBubble" else range(rank, count, ranks)
    cpu = torch.device("cpu")
    stages = [
        pipelining.PipelineStage(Model(index, count), index, count, cpu, group=mesh.get_group(1)) for index in indices
    ]
    schedule = getattr(pipelining, f"Schedule{kind}")(
        stages[0] if kind == "1F1B" else stages, 12, nn.functional.cross_entropy
    )
    parameters = [parameter for stage in stages for parameter in stage.submod.parameters()]
    tied = [part.weight for stage in stages for part in (stage.submod.embed, stage.submod.head) if part]
    optimizer, scheduler = optimizer_of(parameters)
    parts = stages if kind == "1F1B" else [stage.submod for stage in stages]
    run = holdfast.protect(*parts, optimizer, scheduler)
    for step, batch in run.batches(loader_of(replica, replicas), until=steps):
        while step == GATE_STEP and os.path.exists(os.environ.get("GATE", "")):
            print("at the gate", flush=True)
            time.sleep(0.1)
        x, y = batch.T.contiguous()
        schedule.step(*[x] * stages[0].is_first, target=y if stages[-1].is_last else None)
        total = sum((weight.grad for weight in tied), torch.zeros(11, 6).double())
        dist.all_reduce(total, group=mesh.get_group(1))
        for weight in tied:
            weight.grad.copy_(total)
        for parameter in parameters:
            dist.all_reduce(parameter.grad.div_(replicas), group=mesh.get_group(0))
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        time.sleep(float(pause_s))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:4]), *sys.argv[4:])
