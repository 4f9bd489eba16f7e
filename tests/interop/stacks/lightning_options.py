"""Lightning's Trainer with common options that change its loop."""

import lightning
import torch
from autoencoder import module_and_loaders, trainer_arguments
from common import arguments, save
from lightning.pytorch.callbacks import EarlyStopping, StochasticWeightAveraging
from torch.utils.data import DataLoader, Subset

torch.multiprocessing.set_start_method("fork", force=True)  # Loader workers use this script's objects.

given = arguments("--averaging", "--manual", "--reload")
lightning.seed_everything(0)
module, (loader, validation) = module_and_loaders(lightning.LightningModule)
options = trainer_arguments() | {"max_epochs": 4, "enable_checkpointing": False}


class Manual(type(module)):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch):
        for optimizer in self.optimizers():
            with self.toggled_optimizer(optimizer):
                optimizer.zero_grad()
                self.manual_backward(super().training_step(batch))
                optimizer.step()

    def validation_step(self, batch):
        self.log("loss", super().training_step(batch), sync_dist=True)

    def on_train_epoch_end(self):
        self.lr_schedulers().step()

    def configure_optimizers(self):
        optimizers = [torch.optim.Adam(part.parameters(), lr=self.lr) for part in (self.layers[:2], self.layers[2:])]
        return optimizers, [torch.optim.lr_scheduler.StepLR(optimizers[0], 1, 0.5)]


class Shards(lightning.LightningDataModule):
    """Each loader depends on the epoch, on a count of the loaders and on a random number."""

    def __init__(self):
        super().__init__()
        self.loaders = 0

    def train_dataloader(self):
        self.loaders += 1
        rows = torch.randperm(len(loader.dataset))[self.loaders + self.trainer.current_epoch :]
        return DataLoader(Subset(loader.dataset, rows.tolist()), loader.batch_size, shuffle=True, drop_last=True)

    def val_dataloader(self):
        return validation


data = {"train_dataloaders": loader, "val_dataloaders": validation}
if given.reload:
    data = {"datamodule": Shards()}
    options |= {"reload_dataloaders_every_n_epochs": 2, "max_epochs": 6}
if given.averaging:
    options["callbacks"] = [StochasticWeightAveraging(0.05, swa_epoch_start=2, annealing_epochs=2)]
if given.manual:
    module = Manual()
    validation = DataLoader(validation.dataset, batch_size=20, num_workers=1, persistent_workers=True)
    options |= {"accumulate_grad_batches": 1, "strategy": "ddp_find_unused_parameters_true", "num_sanity_val_steps": 0}
    options |= {"limit_train_batches": 7, "val_check_interval": 3}
    options["callbacks"] = [EarlyStopping("loss", min_delta=10.0, patience=5)]
trainer = lightning.Trainer(**options)
trainer.fit(module, **data)
save(given, module, trainer.global_step)
