"""Lightning's Trainer with a scheduler that monitors a value which accumulates over several steps."""

import lightning
import torch
from autoencoder import module_and_loaders, trainer_arguments
from common import arguments, save
from torchmetrics import CatMetric, MaxMetric, MeanAbsoluteError, MeanMetric, MeanSquaredError, MetricCollection
from torchmetrics.classification import BinaryPrecision, BinaryRecall

given = arguments("--large", "--outputs")
lightning.seed_everything(0)
module, loaders = module_and_loaders(lightning.LightningModule)


class Monitored(type(module)):
    def __init__(self):
        super().__init__()
        self.error, self.unlogged, self.seen = MeanSquaredError(), MeanAbsoluteError(), CatMetric()
        self.scores = MetricCollection([BinaryPrecision(), BinaryRecall()])  # These share their state.
        self.validated, self.worst = MeanMetric(), MaxMetric()
        self.outputs = []

    def on_train_start(self):
        self.worst.reset()  # Forget the sanity check.

    def on_train_epoch_start(self):
        self.unlogged.reset()
        self.seen.reset()
        self.log("begun", self.current_epoch + 1.0, reduce_fx="sum")

    def training_step(self, batch, index):
        output = self.layers(batch[0])
        loss = self.error(output, batch[0])
        self.unlogged.update(output.detach(), batch[0])
        self.seen.update(loss.detach().repeat(300_000 if given.large else 1))
        self.scores.update(output.detach().sigmoid(), batch[0] > 0.5)
        self.log("mean", loss, on_step=True, on_epoch=True, sync_dist=True)
        self.log("error", self.error, on_step=False, on_epoch=True)
        if not index:
            self.log("first", loss, on_step=False, on_epoch=True, reduce_fx=max)
        if given.outputs:
            self.outputs.append(loss.detach())
        return loss

    def validation_step(self, batch):
        self.validated.update((self.layers(batch[0]) - batch[0]).square().mean())
        self.log("validated", self.validated)

    def on_validation_epoch_end(self):
        self.worst.update(self.validated.compute())

    def on_train_epoch_end(self):
        computed = [self.unlogged.compute(), self.seen.compute().mean(), self.worst.compute(), *self.outputs]
        self.log("computed", sum(computed) + sum(self.scores.compute().values()), sync_dist=True)
        self.outputs.clear()

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), lr=self.lr)
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "monitor": "mean_epoch"}}

    def lr_scheduler_step(self, scheduler, metric):
        """Unlike a threshold, this lets any difference in any value change the weights."""
        names = ("error", "first", "begun", "validated", "computed")
        total = metric + sum(self.trainer.callback_metrics.get(name, 0) for name in names)
        scheduler.optimizer.param_groups[0]["lr"] = self.lr / self.trainer.strategy.reduce(total).item()


module = Monitored()
trainer = lightning.Trainer(max_epochs=4, enable_checkpointing=False, **trainer_arguments())
trainer.fit(module, *loaders)
save(given, module, {name: value.item() for name, value in sorted(trainer.callback_metrics.items())})
