"""The jobs that wrote `transformers` and `lightning` in e2393a22-protect. They run unchanged under later releases.

Usage: holdfast run --protect frameworks.py FRAMEWORK. The weights after each step go to expected.json.
"""

import json
import sys
from pathlib import Path

import torch

torch.manual_seed(0)
rows = [{"x": row} for row in torch.randn(12, 3)]
weights = {}


class Schedule:
    """A counter, a history, a flag that must be restored and a flag that must not. All of them affect the weights."""

    def __init__(self):
        self.count = 0
        self.history = []
        self.halved = False
        self.hooked = False

    def before_step(self, model):
        self.count += 1
        self.history += [{"value": self.count * index} for index in range(20)]
        model.target = sum(entry["value"] for entry in self.history) / 1000
        if not self.hooked:
            model.linear.register_forward_hook(lambda module, inputs, output: output.tanh())
            self.hooked = True

    def after_step(self, step, model):
        if step >= 3 and not self.halved:
            model.linear.weight.data.mul_(0.5)
            self.halved = True
        weights[step] = {name: value.flatten().tolist() for name, value in model.named_parameters()}


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = torch.nn.Linear(3, 2)
        self.target = 0.0

    def forward(self, x):
        return {"loss": (self.linear(x) - self.target).square().mean()}


def with_transformers():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Scheduled(Schedule, TrainerCallback):
        def on_step_begin(self, args, state, control, model, **_):
            self.before_step(model)

        def on_step_end(self, args, state, control, model, **_):
            self.after_step(state.global_step, model)

    quiet = {"save_strategy": "no", "use_cpu": True, "disable_tqdm": True}
    arguments = TrainingArguments("out", max_steps=8, learning_rate=0.05, per_device_train_batch_size=2, **quiet)
    Trainer(Net(), arguments, train_dataset=rows, callbacks=[Scheduled()]).train()


def with_lightning():
    from lightning.pytorch import Callback, LightningModule, Trainer

    class Scheduled(Schedule, Callback):
        def on_train_batch_start(self, trainer, model, *_):
            self.before_step(model)

        def on_train_batch_end(self, trainer, model, *_):
            self.after_step(trainer.global_step, model)

    class Module(Net, LightningModule):
        def training_step(self, batch):
            return self(**batch)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.05)

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = Trainer(max_steps=8, accelerator="cpu", callbacks=[Scheduled()], **quiet)
    trainer.fit(Module(), torch.utils.data.DataLoader(rows, batch_size=2, shuffle=True))


{"transformers": with_transformers, "lightning": with_lightning}[sys.argv[1]]()
Path("expected.json").write_text(json.dumps({"weights": weights}))
