"""A loop with Accelerate on a tiny GPT-2, with dropout, shuffling, accumulation, and an average that hooks save."""

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from common import arguments, gpt2, save, texts

given = arguments()
accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
set_seed(0)
model = gpt2()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
loader = torch.utils.data.DataLoader(texts(32), batch_size=2, shuffle=True)
model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
count = given.steps // 4
average = torch.optim.swa_utils.AveragedModel(accelerator.unwrap_model(model))
accelerator.register_save_state_pre_hook(lambda models, weights, to: torch.save(average.state_dict(), f"{to}/average"))
accelerator.register_load_state_pre_hook(lambda models, of: average.load_state_dict(torch.load(f"{of}/average")))


def train_on(batch):
    with accelerator.accumulate(model):
        accelerator.backward(model(**batch).loss)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    average.update_parameters(model)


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
save(given, torch.nn.ModuleList([model, average]))
accelerator.end_training()
