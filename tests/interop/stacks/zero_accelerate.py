"""A loop with Accelerate and DeepSpeed on a tiny GPT-2, with dropout, shuffling and accumulation."""

import torch
from accelerate import Accelerator, DeepSpeedPlugin
from accelerate.utils import set_seed
from common import gpt2, texts
from zero_common import arguments, config, save

given = arguments()
accelerator = Accelerator(deepspeed_plugin=DeepSpeedPlugin(hf_ds_config=config(given)), gradient_accumulation_steps=2)
set_seed(0)
model = gpt2()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
loader = torch.utils.data.DataLoader(texts(32), batch_size=2, shuffle=True)
model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
assert model.dp_world_size == accelerator.num_processes > 1
count = given.steps // 4


def train_on(batch):
    with accelerator.accumulate(model):
        accelerator.backward(model(**batch).loss)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()


if given.plain:
    for _ in range(count):
        for batch in loader:
            train_on(batch)
else:
    import holdfast.accelerate  # changed

    run = holdfast.accelerate.protect(accelerator)  # changed
    for _ in run.epochs(count):  # changed
        for _, batch in run.batches(loader):  # changed
            train_on(batch)
save(given, model)
