"""Training with Lightning that resumes after a failure. Only the lines with `holdfast` are new.

pip install lightning
holdfast run --nproc-per-node 2 examples/protect_lightning.py
"""

from typing import Any

import lightning
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import holdfast.lightning


class AutoEncoder(lightning.LightningModule):  # type: ignore[misc]
    """Learns to reconstruct its input."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder = nn.Sequential(nn.Linear(32, 16), nn.ReLU(), nn.Dropout(0.1), nn.Linear(16, 3))
        self.decoder = nn.Sequential(nn.Linear(3, 16), nn.ReLU(), nn.Linear(16, 32))

    def training_step(self, batch: list[torch.Tensor], batch_idx: int) -> torch.Tensor:
        (x,) = batch
        loss = nn.functional.mse_loss(self.decoder(self.encoder(x)), x)
        self.log("train_loss", loss, prog_bar=True)
        return loss

    def validation_step(self, batch: list[torch.Tensor], batch_idx: int) -> None:
        (x,) = batch
        self.log("loss", nn.functional.mse_loss(self.decoder(self.encoder(x)), x), sync_dist=True)

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.Adam(self.parameters(), lr=1e-3)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]


def main() -> None:
    lightning.seed_everything(42)
    data = TensorDataset(torch.rand(200, 32, generator=torch.Generator().manual_seed(7)))
    trainer = lightning.Trainer(
        default_root_dir="trainer_output",
        max_epochs=3,
        accelerator="cpu",
        devices=2,
        accumulate_grad_batches=2,
        logger=False,
    )
    loaders = DataLoader(data, batch_size=8, shuffle=True), DataLoader(data, batch_size=8)
    holdfast.lightning.fit(trainer, AutoEncoder(), *loaders)  # instead of trainer.fit()


if __name__ == "__main__":
    main()
