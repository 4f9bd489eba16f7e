"""Trains loralib's layers with Lightning. They add their adapters to their frozen weights in eval()."""

import lightning.pytorch as pl
import loralib
import torch
from torch.utils.data import DataLoader, TensorDataset


class Classifier(pl.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layers = torch.nn.Sequential(
            loralib.Embedding(16, 8, r=2),
            loralib.MergedLinear(8, 24, r=2, enable_lora=[True, False, True], lora_dropout=0.1),
            torch.nn.Flatten(),
            loralib.Linear(96, 4, r=2),
        )
        loralib.mark_only_lora_as_trainable(self)

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        self.train()  # After a validation, Lightning resets `training` without calling this.
        return torch.nn.functional.cross_entropy(self.layers(batch[0]), batch[1])

    def validation_step(self, batch: list[torch.Tensor]) -> None:
        self.log("loss", torch.nn.functional.cross_entropy(self.layers(batch[0]), batch[1]), sync_dist=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW([parameter for parameter in self.parameters() if parameter.requires_grad], lr=0.01)


pl.seed_everything(0)
tokens = torch.randint(16, (256, 4))
training = DataLoader(TensorDataset(tokens, tokens[:, 0] % 4), batch_size=4, shuffle=True)
validation = DataLoader(TensorDataset(tokens[:8], tokens[:8, 0] % 4), batch_size=4)
trainer = pl.Trainer(accelerator="cpu", devices=2, max_epochs=12, val_check_interval=8, default_root_dir="out")
trainer.fit(Classifier(), training, validation)
