"""Lightning's Trainer resuming from its last checkpoint, which is written in the middle of an epoch."""

import lightning
import torch
from autoencoder import module_and_loaders, trainer_arguments
from common import arguments, save
from lightning.pytorch.callbacks import ModelCheckpoint

torch.multiprocessing.set_start_method("fork", force=True)  # Loader workers use this script's objects.

given = arguments("--epoch-hook")
lightning.seed_everything(0)
module, (_, validation) = module_and_loaders(lightning.LightningModule)


class Shifted(torch.utils.data.TensorDataset):
    shift = 0.0

    def __getitem__(self, index):
        return [self.tensors[0][index] + (self.shift if given.epoch_hook else 0.0)]


class Plateau(type(module)):
    noise = 0.0

    def on_train_epoch_start(self):
        self.noise = 0.1 * self.current_epoch
        samples.shift = 1.0 + self.current_epoch  # The first epoch's workers have started, and do not see it.

    def training_step(self, batch):
        return super().training_step([batch[0] + (self.noise if given.epoch_hook else 0.0)])

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), lr=self.lr)
        never_better = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=1.0)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": never_better, "monitor": "loss"}}


module, samples = Plateau(), Shifted(torch.rand(80, 8))
loader = torch.utils.data.DataLoader(samples, batch_size=4, shuffle=True, num_workers=int(given.epoch_hook))
saver = ModelCheckpoint("checkpoints", save_last=True, every_n_train_steps=3)
trainer = lightning.Trainer(max_steps=given.steps, callbacks=[saver], **trainer_arguments())
trainer.fit(module, loader, validation, ckpt_path="last")
save(given, module, trainer.global_step, trainer.optimizers[0].param_groups[0]["lr"])
