"""The model and data of the Lightning stacks, for either of Lightning's packages."""

import os

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


def module_and_loaders(base):
    """A module with the base class `base`, and its two loaders. On two ranks, an epoch has 5 steps."""

    class AutoEncoder(base):
        def __init__(self):
            super().__init__()
            self.lr = 1e-2
            self.layers = nn.Sequential(nn.Linear(8, 4), nn.BatchNorm1d(4), nn.Dropout(0.2), nn.Linear(4, 8))

        def training_step(self, batch):
            return nn.functional.mse_loss(self.layers(batch[0]), batch[0])

        def validation_step(self, batch):
            self.log("loss", self.training_step(batch), sync_dist=True)

        def configure_optimizers(self):
            optimizer = torch.optim.Adam(self.parameters(), lr=self.lr)
            return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]

    data = TensorDataset(torch.rand(80, 8))
    return AutoEncoder(), (DataLoader(data, batch_size=4, shuffle=True), DataLoader(data, batch_size=20))


def trainer_arguments():
    """Arguments for Lightning's Trainer."""
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    return {"accelerator": "cpu", "devices": int(os.environ["WORLD_SIZE"]), "accumulate_grad_batches": 2, **quiet}
