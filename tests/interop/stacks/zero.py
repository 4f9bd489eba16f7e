"""A loop with a DeepSpeed engine on a tiny GPT-2, with dropout, a frozen layer, accumulation and clipping."""

import deepspeed
import torch
from accelerate.utils import set_seed
from common import gpt2, texts
from zero_common import arguments, config, save

given = arguments("--report-loss", "--muon", "--cpu-adam")
set_seed(0)
model = gpt2()
model.transformer.wpe.requires_grad_(False)
optimizer = torch.optim.AdamW([one for one in model.parameters() if one.requires_grad], lr=1e-2)
schedule = {"type": "WarmupDecayLR", "params": {"total_num_steps": 40, "warmup_max_lr": 1e-2, "warmup_num_steps": 3}}
settings = {**config(given), "scheduler": schedule}
if given.muon:
    torch.compiler.set_stance("force_eager")
    optimizer = None
    settings["optimizer"] = {"type": "Muon", "params": {"lr": 1e-2, "torch_adam": True}}
if given.cpu_adam:
    optimizer = None
    settings["optimizer"] = {"type": "AdamW", "params": {"lr": 1e-2}}
    settings["zero_optimization"]["offload_optimizer"] = {"device": "cpu"}
engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=settings)
loader = torch.utils.data.DataLoader(texts(40), 2, sampler=torch.utils.data.DistributedSampler(texts(40)))


def train_on(batch):
    loss = engine(**batch).loss
    engine.backward(loss)
    engine.step()
    return loss.item()


def batches():
    for epoch in range(given.steps):
        loader.sampler.set_epoch(epoch)
        yield from loader


if given.plain:
    for _, batch in zip(range(2 * given.steps), batches(), strict=False):
        train_on(batch)
else:
    import holdfast  # changed

    run = holdfast.protect(engine)  # changed
    for _, batch in run.batches(loader, until=2 * given.steps):  # changed
        loss = train_on(batch)
        if given.report_loss:
            run.commit(loss)
save(given, engine)
