"""A loop with Lightning Fabric: DDP with a gradient scaler, or with --model-parallel FSDP2 and tensor parallelism."""

import itertools
import os
import sys

import torch
from common import arguments, texts
from lightning.fabric import Fabric
from lightning.fabric.plugins import MixedPrecision
from lightning.fabric.strategies import ModelParallelStrategy
from loops import loss_of, network, parallelize, save_gathered

if "--model-parallel" in sys.argv:
    sys.argv.remove("--model-parallel")
    strategy = ModelParallelStrategy(
        lambda model, mesh: parallelize(model, mesh["data_parallel"], mesh["tensor_parallel"]), 2, 2
    )
    options = {"strategy": strategy}
else:
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=3)
    options = {"strategy": "ddp", "plugins": MixedPrecision("16-mixed", "cpu", scaler)}
given = arguments()
fabric = Fabric(accelerator="cpu", devices=int(os.environ["WORLD_SIZE"]), **options)
fabric.launch()
fabric.seed_everything(0)
model = fabric.setup_module(network())
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
optimizer = fabric.setup_optimizers(optimizer)
loader = fabric.setup_dataloaders(torch.utils.data.DataLoader(texts(40), batch_size=4, shuffle=True))

if given.plain:
    batches = enumerate(itertools.islice(itertools.chain.from_iterable(itertools.repeat(loader)), given.steps))
else:
    import holdfast.fabric  # changed

    batches = holdfast.fabric.protect(fabric, model, optimizer, scheduler).batches(loader, given.steps)  # changed
for _, batch in batches:
    fabric.backward(loss_of(model, batch))
    optimizer.step()
    scheduler.step()
    optimizer.zero_grad()
save_gathered(given, model)
