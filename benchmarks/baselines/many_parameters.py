"""Trains many tiny parameters with one of four APIs, and measures Holdfast's CPU time in some of the steps."""

import argparse
import os
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, Dataset

from holdfast.benchmarks.harness.own_cpu import Meter, training

BLOCKS = 10
WIDTH = 8
ENGINE = (
    *(f"runtime/trainer/{name}" for name in ("comm/", "layers/", "model/", "parallel/", "parameters/", "pipeline/")),
    *(f"runtime/trainer/{name}.py" for name in ("step", "engine", "prefetch", "data_source", "weight_sync")),
    *(f"runtime/trainer/{name}.py" for name in ("gradient_hooks", "step_hooks", "loss_scaler", "config")),
    *(f"runtime/base/{name}" for name in ("device/", "data/", "state/", "compat/", "torch_compat.py")),
    "proto/planning/",
    "ckpt/memory/table.py",
)
"""The code with which a Trainer trains. It counts only where the code that protects the step calls it."""


class Rows(Dataset):
    def __len__(self) -> int:
        return 4096

    @training
    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        return {"inputs": torch.full((WIDTH,), index / len(self))}


class Block(nn.Module):
    def __init__(self, tensors: int) -> None:
        super().__init__()
        for number in range(tensors):
            self.register_parameter(f"weight{number}", nn.Parameter(torch.randn(WIDTH)))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return inputs + torch.stack(list(self._parameters.values())).mean(0)


@training
def in_backward(_: torch.Tensor) -> None:
    pass


class Model(nn.Module):
    def __init__(self, tensors: int) -> None:
        super().__init__()
        self.blocks = nn.Sequential(*(Block(tensors // BLOCKS) for _ in range(BLOCKS)))

    @training
    def forward(self, inputs: torch.Tensor) -> dict[str, torch.Tensor]:
        outputs = self.blocks(inputs)
        if outputs.requires_grad:
            outputs.register_hook(in_backward)
        return {"loss": outputs.square().mean()}


training(Block.forward)


def adamw(parameters: Any) -> torch.optim.Optimizer:
    return torch.optim.AdamW(parameters, fused=True)


def with_protect(model: nn.Module, steps: int, meter: Meter) -> None:
    import holdfast

    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(model)
    optimizer = adamw(model.parameters())
    loader = DataLoader(Rows(), sampler=torch.utils.data.DistributedSampler(Rows()))
    run = holdfast.protect(model, optimizer)
    for _ in run.epochs(1):
        for step, batch in run.batches(loader):
            model(**batch)["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
            meter.step_ended(step)


def with_transformers(model: nn.Module, steps: int, meter: Meter) -> None:
    import transformers

    class Steps(transformers.TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **_: object) -> None:
            meter.step_ended(state.global_step)

    options = {"save_strategy": "no", "report_to": "none", "disable_tqdm": True, "ddp_find_unused_parameters": False}
    settings = transformers.TrainingArguments(
        "out", max_steps=steps, per_device_train_batch_size=1, use_cpu=True, **options
    )
    transformers.Trainer(model, settings, train_dataset=Rows(), callbacks=[Steps()]).train()


def with_lightning(model: nn.Module, steps: int, meter: Meter) -> None:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch: Any, batch_idx: int) -> torch.Tensor:
            return self.model(**batch)["loss"]

        def on_train_batch_end(self, *_: object) -> None:
            meter.step_ended(self.global_step)

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return adamw(self.parameters())

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    devices = int(os.environ["WORLD_SIZE"])
    trainer = lightning.Trainer(max_steps=steps, accelerator="cpu", devices=devices, strategy="ddp", **quiet)
    trainer.fit(Module(), DataLoader(Rows()))


def with_trainer(model: nn.Module, steps: int, meter: Meter) -> None:
    import holdfast

    trainer = holdfast.Trainer(model=model, optimizer=adamw, data=Rows(), microbatch_size=1, microbatches=2, stages=1)
    for step in trainer.steps(until=steps):
        meter.step_ended(step.run().step)


APIS = {
    "protect": with_protect,
    "transformers": with_transformers,
    "lightning": with_lightning,
    "trainer": with_trainer,
}


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("api", choices=APIS)
    for name in ("tensors", "steps"):
        parser.add_argument(name, type=int)
    arguments = parser.parse_args()
    torch.manual_seed(0)
    meter = Meter(ENGINE if arguments.api == "trainer" else ())
    APIS[arguments.api](Model(arguments.tensors), arguments.steps, meter)


if __name__ == "__main__":
    main()
