"""Trains on a dataset with bad samples, in a loop of any API. With --omit, it is the oracle and uses no Holdfast.

Two ranks read two batches of two samples for each update, in order, so update U has samples 8U-8 to 8U-1.
"""

import argparse
import math
import os
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler

torch.multiprocessing.set_start_method("fork", force=True)  # Loader workers use this script's objects.

SAMPLES, BATCH, ACCUMULATE = 80, 2, 2
KINDS = ("", "read", "forward", "backward", "nan")
ZERO3 = {
    "train_micro_batch_size_per_gpu": BATCH,
    "gradient_accumulation_steps": ACCUMULATE,
    "zero_optimization": {"stage": 3, "stage3_param_persistence_threshold": 0},
    "zero_allow_untested_optimizer": True,
}

parser = argparse.ArgumentParser()
parser.add_argument("loop", choices=("own", "accelerate", "transformers", "lightning", "trainer"))
parser.add_argument("wrapper", choices=("ddp", "fsdp2", "zero3"))
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--updates", type=int, default=12)
parser.add_argument("--bad", default="", help="SAMPLE:KIND,...; the sample `all` stands for every one")
parser.add_argument("--omit", type=lambda text: set(map(int, text.split(","))))
parser.add_argument("--workers", type=int, default=0)
parser.add_argument("--exits", action="store_true", help="an own loop exits if its loss is not finite")
parser.add_argument("--stream", action="store_true")
options = parser.parse_args()
BAD = dict(pair.split(":") for pair in options.bad.split(",") if pair)
RANK = int(os.environ["RANK"])


class Samples(Dataset):
    """The last feature tells the model how to fail."""

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> Any:
        kind = BAD.get(str(index), BAD.get("all", ""))
        if kind == "read":
            raise OSError(f"sample {index} is truncated")
        values = torch.randn(5, generator=torch.Generator().manual_seed(index))
        x = torch.cat([values[:4], torch.tensor([float(KINDS.index(kind))])])
        return (x, values[4:]) if options.loop == "trainer" else {"x": x, "labels": values[4:]}


def fail_backward(gradient: torch.Tensor) -> None:
    raise ValueError("no gradient for this sample")


class First(nn.Linear):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        kinds = {KINDS[int(number)] for number in x[:, 4]}
        if "forward" in kinds:
            raise torch.OutOfMemoryError("this sample is too long")
        hidden = super().forward(x[:, :4])
        if "backward" in kinds and hidden.requires_grad:
            hidden.register_hook(fail_backward)
        return hidden * math.nan if "nan" in kinds else hidden


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        has_buffers = options.wrapper == "ddp" and options.loop != "lightning"
        norm = nn.BatchNorm1d(8) if has_buffers else nn.Tanh()
        self.layers = nn.Sequential(First(4, 8), norm, nn.Dropout(0.25), nn.Linear(8, 1))

    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": nn.functional.mse_loss(self.layers(x), labels)}


def optimizer_of(parameters: Any) -> torch.optim.Optimizer:
    return torch.optim.AdamW(parameters, lr=0.05, weight_decay=0.1)


def scheduler_of(optimizer: Any) -> Any:
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.9**step)


def is_omitted(update: int) -> bool:
    return update in (options.omit or ())


def own_part(parameter: Any) -> torch.Tensor:
    """ZeRO-3 pads the last partition with uninitialized values."""
    if not hasattr(parameter, "ds_tensor"):
        return parameter
    return parameter.ds_tensor[: max(parameter.ds_numel - RANK * parameter.ds_tensor.numel(), 0)]


def save(model: nn.Module) -> None:
    """This rank's part of the model, and its random generator."""
    tensors = {name: own_part(one) for name, one in model.named_parameters()}
    tensors |= dict(model.named_buffers())
    state = {name: getattr(one, "_local_tensor", one).detach().clone() for name, one in tensors.items()}
    options.out.mkdir(exist_ok=True)
    torch.save(state | {"rng": torch.get_rng_state()}, options.out / f"state{RANK}.pt")


def own_loop() -> None:
    dist.init_process_group("gloo")
    model = wrapped = Model()
    if options.wrapper == "fsdp2":
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import fully_shard

        fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = optimizer_of(model.parameters())
    scheduler = scheduler_of(optimizer)
    objects = [optimizer, scheduler]
    if options.wrapper == "ddp":
        wrapped = nn.parallel.DistributedDataParallel(model)
    elif options.wrapper == "zero3":
        import deepspeed

        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # Use only gloo, which needs no compiler.

        wrapped = deepspeed.initialize(model=model, optimizer=optimizer, lr_scheduler=scheduler, config=ZERO3)[0]
        objects = []
    sampler = DistributedSampler(Samples(), shuffle=False)
    loader = DataLoader(Samples(), BATCH, sampler=sampler, num_workers=options.workers)
    steps = options.updates * ACCUMULATE
    if options.omit is None:
        import holdfast

        batches = holdfast.protect(wrapped, *objects).batches(list(loader) if options.stream else loader, until=steps)
    else:
        batches = zip(range(steps), (batch for _ in range(steps) for batch in loader), strict=False)
    for step, batch in batches:
        is_last = (step + 1) % ACCUMULATE == 0
        if is_omitted(step // ACCUMULATE + 1):
            if is_last:
                scheduler.step()
        elif options.wrapper == "zero3":
            wrapped.backward(wrapped(**batch)["loss"])
            wrapped.step()
        else:
            loss = wrapped(**batch)["loss"]
            if options.exits and not loss.isfinite():
                raise SystemExit("the loss is NaN")
            loss.backward()
            if is_last:
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
    save(model)


def accelerate_loop() -> None:
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATE)
    model = Model()
    optimizer = optimizer_of(model.parameters())
    loader = DataLoader(Samples(), BATCH, num_workers=options.workers)
    wrapped, optimizer, scheduler, loader = accelerator.prepare(model, optimizer, scheduler_of(optimizer), loader)
    if options.omit is None:
        import holdfast.accelerate

        batches = holdfast.accelerate.protect(accelerator).batches(loader, until=options.updates)
    else:
        steps = (number // ACCUMULATE for number in range(options.updates * ACCUMULATE))
        batches = zip(steps, (batch for _ in range(options.updates) for batch in loader), strict=False)
    for step, batch in batches:
        with accelerator.accumulate(wrapped):
            if not is_omitted(step + 1):
                accelerator.backward(wrapped(**batch)["loss"])
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    save(model)


def transformers_loop() -> None:
    from transformers import Trainer, TrainingArguments

    class Omitting(Trainer):
        def training_step(self, *given: Any, **named: Any) -> torch.Tensor:
            return torch.zeros(()) if is_omitted(self.state.global_step + 1) else super().training_step(*given, **named)

    arguments = TrainingArguments(
        str(options.out / "trainer"),
        use_cpu=True,
        ddp_backend="gloo",
        max_steps=options.updates,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATE,
        train_sampling_strategy="sequential",
        dataloader_num_workers=options.workers,
        learning_rate=0.05,
        weight_decay=0.1,
        optim="adamw_torch",
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        deepspeed=ZERO3 if options.wrapper == "zero3" else None,
    )
    model = Model()
    (Trainer if options.omit is None else Omitting)(model, arguments, train_dataset=Samples()).train()
    save(model)


def lightning_loop() -> None:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = Model()

        def training_step(self, batch: Any) -> torch.Tensor:
            with torch.random.fork_rng() if is_omitted(self.global_step + 1) else nullcontext():
                return self.model(**batch)["loss"]

        def on_before_optimizer_step(self, optimizer: Any) -> None:
            if is_omitted(self.global_step + 1):
                optimizer.zero_grad()

        def configure_optimizers(self) -> Any:
            optimizer = optimizer_of(self.parameters())
            return [optimizer], [{"scheduler": scheduler_of(optimizer), "interval": "step"}]

    module = Module()
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy="ddp",
        max_steps=options.updates,
        accumulate_grad_batches=ACCUMULATE,
        barebones=True,
    )
    sampler = DistributedSampler(Samples(), num_replicas=2, rank=RANK, shuffle=False)
    trainer.fit(module, DataLoader(Samples(), BATCH, sampler=sampler, num_workers=options.workers))
    save(module)


def holdfast_trainer() -> None:
    """Its oracle is a plain loop over the same microbatches, in one process."""
    model = nn.Sequential(First(4, 8), nn.Tanh(), nn.Linear(8, 1))
    loader = DataLoader(Samples(), 4, num_workers=options.workers)
    if options.omit is None:
        import holdfast

        trainer = holdfast.Trainer(
            layers=list(model),
            loss=nn.functional.mse_loss,
            data=loader,
            optimizer=optimizer_of,
            scheduler=scheduler_of,
            microbatches=2,
            microbatch_size=4,
            stages=1 if options.wrapper != "ddp" else 2,
            zero={"ddp": 0, "fsdp2": 1, "zero3": 3}[options.wrapper],
        )
        losses = {step.number: step.run().loss for step in trainer.steps(options.updates)}
    else:
        optimizer = optimizer_of(model.parameters())
        scheduler = scheduler_of(optimizer)
        batches = (batch for _ in range(options.updates) for batch in loader)
        losses = {}
        for update in range(1, options.updates + 1):
            parts = [nn.functional.mse_loss(model(x), y) / 2 for x, y in (next(batches), next(batches))]
            losses[update] = float(sum(part.item() for part in parts))
            if not is_omitted(update):
                for part in parts:
                    part.backward()
                optimizer.step()
                optimizer.zero_grad()
            scheduler.step()
    options.out.mkdir(exist_ok=True)
    torch.save({"loss": losses[options.updates]}, options.out / f"state{RANK}.pt")


torch.manual_seed(0)
LOOPS = {
    "own": own_loop,
    "accelerate": accelerate_loop,
    "transformers": transformers_loop,
    "lightning": lightning_loop,
    "trainer": holdfast_trainer,
}
LOOPS[options.loop]()
