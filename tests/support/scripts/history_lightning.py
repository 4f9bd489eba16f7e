"""A Lightning job of support/histories.py. Only under torchrun does it resume from its own checkpoint."""

from pathlib import Path

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from torch.utils.data import DataLoader, DistributedSampler

from support import history_script as history
from support.history_script import settings


class Module(LightningModule):
    def __init__(self):
        super().__init__()
        self.net = history.network()

    def training_step(self, x):
        history.step_begins(self.global_step + 1, lambda: self.trainer.received_sigterm)
        return (self.net(x) - x.sin()).square().mean()

    def validation_step(self, x):
        self.log("loss", (self.net(x) - x.sin()).square().mean())

    def train_dataloader(self):
        sampler = DistributedSampler(history.rows(), settings.ranks, self.global_rank)
        return DataLoader(history.rows(), history.BATCH, sampler=sampler)

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), settings.rate)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.9**step)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class Counter(Callback):
    def __init__(self):
        self.count = 0

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]

    def on_before_optimizer_step(self, trainer, module, optimizer):
        self.count += 1
        history.record(trainer.global_step + 1, optimizer.param_groups[0]["lr"], count=self.count)


class Budget(Callback):
    """Each launch may train a few steps. A count that was restored would end the next launch after one."""

    def __init__(self):
        self.steps = 0
        self.is_spent = False

    def on_train_batch_end(self, trainer, *_):
        self.steps += 1
        self.is_spent |= history.should_stop(self.steps)
        trainer.should_stop |= self.is_spent


saver = ModelCheckpoint(settings.out, "{step}", every_n_train_steps=1)
callbacks = [*[EarlyStopping("loss", patience=99, strict=False)] * settings.more_callbacks, Counter(), Budget(), saver]
quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0}
trainer = Trainer(
    max_epochs=settings.steps // 4, accelerator="cpu", devices=settings.ranks, callbacks=callbacks, **quiet
)
own = None if settings.holdfast else max(Path(settings.source).glob("*.ckpt"), default=None)
module = Module()
trainer.fit(module, val_dataloaders=DataLoader(history.rows(), 16), ckpt_path=own)
history.finish(module.parameters())
